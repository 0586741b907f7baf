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

    - ansible.builtin.import_tasks: plan-tasks.yml

    - name: Show the plan's warnings
      ansible.builtin.debug:
        var: plan.stderr_lines
      run_once: true
      when: plan.stderr_lines | length > 0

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

    - ansible.builtin.import_tasks: health-tasks.yml
