---
# In this role, because the server role first inspects the host, which fails if it is unreachable.
- name: Gather Fairlead host facts
  fairlead.fairlead.host_info:
  register: fairlead_emptied

- name: Stop the server
  ansible.builtin.systemd_service:
    name: fairlead-server.service
    state: stopped
  register: fairlead_stopped
  when: fairlead_emptied.server.known | default(false)

- name: Move the data directory aside
  ansible.builtin.command:
    argv: [mv, --no-target-directory, /var/lib/fairlead/server, "/var/lib/fairlead/server.before-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}"]
    removes: /var/lib/fairlead/server
  # The host may become reachable between two tasks.
  when: fairlead_emptied is not unreachable and fairlead_stopped is not unreachable
