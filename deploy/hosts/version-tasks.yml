- name: Query the package database
  ansible.builtin.command: dpkg-query --show --showformat='${db:Status-Status} ${Version}' kessai
  register: package
  changed_when: false
  failed_when: package.rc > 1 or package.module_stderr is defined
  check_mode: false

- name: Note the installed version
  ansible.builtin.set_fact:
    installed_version: "{{ package.stdout.split()[1] if package.stdout is match('installed ') else '' }}"
