# Updates the operating system of one host at a time, and reboots it. Kessai's package stays as it is.
# With -e update=false, it only reboots. See docs/operations/patching.md.
#   ansible-playbook -i bundle/inventory.json bundle/patch.yml
- name: Plan the reboots
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Refuse to run without the health checks
      ansible.builtin.fail:
        msg: patch.yml does not accept force, because it would reboot a host before the previous one is back
      run_once: true
      when: force | default(false) | bool

    - name: Check that every host is reachable
      ansible.builtin.ping:
      become: true

    - ansible.builtin.import_tasks: plan-tasks.yml

    - name: Select the hosts
      ansible.builtin.set_fact:
        ordered: "{{ (plan.stdout | from_json).hosts | select('in', ansible_play_hosts) | list }}"
      delegate_to: localhost
      delegate_facts: true
      run_once: true

- name: Patch a host
  hosts: "{{ hostvars.localhost.ordered | default('!all', true) }}"
  serial: 1
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Update the operating system
      become: true
      when: update | default(true) | bool
      environment:
        DEBIAN_FRONTEND: noninteractive
      block:
        - name: Refresh the package lists
          ansible.builtin.command: apt-get update --error-on=any
          changed_when: false

        # This never removes a package, so Kessai stays.
        - name: Install the updates
          ansible.builtin.command: >-
            apt-get upgrade --yes --with-new-pkgs
            -o DPkg::Lock::Timeout=120 -o DPkg::Options::=--force-confold
          changed_when: true

    # The update may have taken minutes, in which another host may have failed.
    - ansible.builtin.import_tasks: health-tasks.yml

    - name: Reboot
      ansible.builtin.reboot:
        reboot_timeout: "{{ reboot_timeout_s | default(900) }}"
      become: true

    - ansible.builtin.import_tasks: health-tasks.yml
