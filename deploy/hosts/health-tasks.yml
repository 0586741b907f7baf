# Waits until the cluster has recovered from the restart of one host's processes.

# A coordinator's report counts as current for five seconds after the process has stopped.
- name: Let the old processes' reports expire
  ansible.builtin.wait_for:
    timeout: 5
  delegate_to: localhost

- name: Wait until every process is up and in sync
  ansible.builtin.command:
    argv: "{{ kessai_command + ['status', '-t', kessai_topology, '--wait', wait | default('5m') | string] }}"
  delegate_to: localhost
  changed_when: false
  when: not force | default(false) | bool
