---
- name: Create the systemd-resolved drop-in directory
  ansible.builtin.file:
    path: /etc/systemd/resolved.conf.d
    state: directory
    owner: root
    group: root
    mode: "0755"

- name: Point systemd-resolved at the Fairlead servers
  ansible.builtin.template:
    src: resolved.conf.j2
    dest: /etc/systemd/resolved.conf.d/fairlead.conf
    owner: root
    group: root
    mode: "0644"
  notify: Restart the resolver

- name: Restart the resolver now if its configuration changed
  ansible.builtin.meta: flush_handlers
