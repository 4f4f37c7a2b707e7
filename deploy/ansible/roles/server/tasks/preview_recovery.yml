---
- name: Stop the server
  ansible.builtin.systemd_service:
    name: fairlead-server.service
    state: stopped

- name: Preview the recovery
  ansible.builtin.command:
    argv: [runuser, --user, fairlead, --, /usr/bin/fairlead, operator, recover, --data-dir, /var/lib/fairlead/server]
  register: server_recovery
  changed_when: false

- name: Print the recovery preview
  ansible.builtin.debug:
    msg: "{{ server_recovery.stdout_lines }}"
