# Fails unless the cluster can spare each host in turn, and registers their order in `plan`.
- name: Check the cluster and order its hosts
  ansible.builtin.command:
    argv: "{{ kessai_command + ['upgrade', 'plan', '--json', '-t', kessai_topology, '--bundle', inventory_dir]
      + (['--force'] if force | default(false) | bool else []) }}"
  delegate_to: localhost
  run_once: true
  register: plan
  changed_when: false
  check_mode: false
