---
- name: Gather Fairlead host facts
  fairlead.fairlead.host_info:
  register: server_emptied

- name: Stop the server
  ansible.builtin.systemd_service:
    name: fairlead-server.service
    state: stopped
  when: server_emptied.server.known | default(false)

- name: Move the data directory aside
  ansible.builtin.command:
    argv: [mv, --no-target-directory, /var/lib/fairlead/server, "/var/lib/fairlead/server.before-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}"]
    removes: /var/lib/fairlead/server/db

- name: Remove any remaining server keys
  ansible.builtin.file:
    path: /var/lib/fairlead/server
    state: absent
