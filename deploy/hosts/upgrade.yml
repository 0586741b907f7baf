# Replaces the package on one host at a time. Settings and data stay as they are.
# To roll back, run it with the previous bundle.
#   ansible-playbook -i bundle/inventory.json bundle/upgrade.yml
- name: Plan the upgrade
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_tasks: trust-tasks.yml

    - ansible.builtin.import_tasks: version-tasks.yml

    - name: Check the cluster and order its hosts
      ansible.builtin.command:
        argv: "{{ kessai_command + ['upgrade', 'plan', '--json', '-t', kessai_topology, '--bundle', inventory_dir]
          + (['--force'] if force | default(false) | bool else []) }}"
      delegate_to: localhost
      run_once: true
      register: plan
      changed_when: false
      check_mode: false

    - name: Select the hosts that have another version
      ansible.builtin.set_fact:
        outdated: "{{ (plan.stdout | from_json).hosts | select('in', ansible_play_hosts) | map('extract', hostvars)
          | rejectattr('installed_version', 'eq', kessai_version) | map(attribute='inventory_hostname') }}"
        cluster_id: "{{ (plan.stdout | from_json).cluster_id | default('') }}"
      delegate_to: localhost
      delegate_facts: true
      run_once: true

- name: Upgrade a host
  hosts: "{{ hostvars.localhost.outdated | default('!all', true) }}"
  serial: 1
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - ansible.builtin.import_tasks: package-tasks.yml
      become: true

    - name: Record the cluster id on the host
      ansible.builtin.command:
        argv: [/usr/lib/kessai/bin/admin, "{{ kessai_cluster }}", record-id, "{{ hostvars.localhost.cluster_id }}"]
      become: true
      changed_when: false
      when: hostvars.localhost.cluster_id != ""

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
