# Installs the bundle's package, whose scripts stop and start the host's processes.
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ inventory_dir }}/kessai.deb"
    dest: /var/cache/kessai.deb
    mode: "0644"

# The apt module would first install python3-apt, which a host without a mirror cannot do.
- name: Install the package
  ansible.builtin.command: >-
    apt-get install --yes --allow-downgrades --no-remove
    -o DPkg::Lock::Timeout=120 -o DPkg::Options::=--force-confold /var/cache/kessai.deb
  environment:
    DEBIAN_FRONTEND: noninteractive
  changed_when: true
