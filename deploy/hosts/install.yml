# Installs the package, settings and keys of a bundle. `kessai up` then starts the cluster.
#   ansible-playbook -i bundle/inventory.json bundle/install.yml [-e allow_drills=true]
- name: Install Kessai
  hosts: all
  become: true
  gather_facts: false
  tasks:
    - ansible.builtin.import_tasks: trust-tasks.yml

    - name: Install the software
      tags: package
      block:
        - ansible.builtin.import_tasks: version-tasks.yml

        - name: Refuse to restart all hosts at once
          ansible.builtin.fail:
            msg: "Kessai {{ installed_version }} is installed, not {{ kessai_version }}: run upgrade.yml first"
          when: installed_version not in ["", kessai_version]

        - ansible.builtin.import_tasks: package-tasks.yml
          when: installed_version == ""

    - name: Copy the settings and keys
      ansible.builtin.copy:
        src: "{{ inventory_dir }}/hosts/{{ inventory_hostname }}.tar"
        dest: /etc/kessai/host.tar
        mode: "0600"
      diff: false

    - name: Apply them
      ansible.builtin.shell: >-
        {{ admin }} configure </etc/kessai/host.tar
        {% if allow_foreign_ca | default(false) | bool %}--allow-foreign-ca{% endif %}
      vars:
        admin: /usr/lib/kessai/bin/admin {{ kessai_cluster | quote }}
      register: configured
      changed_when: configured.stdout != "[]"

    - name: Allow or forbid drills
      ansible.builtin.lineinfile:
        path: /etc/kessai/drills-allowed
        line: "{{ kessai_cluster }}"
        state: "{{ 'present' if allow_drills | bool else 'absent' }}"
        create: true
        mode: "0644"
      when: allow_drills is defined
