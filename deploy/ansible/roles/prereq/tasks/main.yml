---
- name: Install the agent's dependencies
  ansible.builtin.apt:
    name: "{{ prereq_packages }}"
    state: present
    install_recommends: false
    lock_timeout: 300

- name: Create the configuration directories
  ansible.builtin.file:
    path: /etc/fairlead
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Configure the kernel modules to load at boot
  ansible.builtin.template:
    src: modules.conf.j2
    dest: /etc/modules-load.d/fairlead.conf
    owner: root
    group: root
    mode: "0644"
  notify: Load the kernel modules

- name: Load the modules now
  ansible.builtin.meta: flush_handlers

- name: Save the original sysctls
  ansible.builtin.command:
    argv: "{{ ['/bin/sh', '-ec', prereq_keep, 'sh'] + (prereq_settings | dictsort | map('first') | list) }}"
    creates: /etc/fairlead/sysctl.before

- name: Write the sysctl configuration
  ansible.builtin.template:
    src: sysctl.conf.j2
    dest: /etc/sysctl.d/90-fairlead.conf
    owner: root
    group: root
    mode: "0644"
  notify: Apply the kernel settings

- name: Apply changed sysctls now
  ansible.builtin.meta: flush_handlers
