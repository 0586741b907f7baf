# Stops the playbook on all hosts if any of them trusts other CAs than the bundle's.
- name: Check the CAs
  when: not allow_foreign_ca | default(false) | bool
  block:
    - name: Compare the bundle's CAs with the installed ones
      ansible.builtin.command:
        argv: [python3, -I, "-", "{{ kessai_cas | to_json }}"]
        stdin: "{{ lookup('ansible.builtin.file', inventory_dir ~ '/trust.py') }}"
      become: true
      register: ca_conflict
      changed_when: false
      check_mode: false

    # Not any_errors_fatal, with which one unreachable host would stop the others.
    - name: Refuse a bundle with a foreign CA
      ansible.builtin.fail:
        msg: >-
          {{ conflicting | join(', ') }}: {{ hostvars[conflicting[0]].ca_conflict.stdout }}.
          No host was changed. To proceed anyway, add -e allow_foreign_ca=true
      vars:
        conflicting: "{{ ansible_play_hosts | map('extract', hostvars) | selectattr('ca_conflict.stdout')
          | map(attribute='inventory_hostname') | list }}"
      when: conflicting | length > 0
