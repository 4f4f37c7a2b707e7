---
# Follows the role fairlead's quorum.yml, and preview_recovery.yml.
- name: Make this server the only member
  when: fairlead_quorum_voters != [inventory_hostname]
  block:
    - name: Recover from quorum loss
      ansible.builtin.command:
        argv: [runuser, --user, fairlead, --, /usr/bin/fairlead, operator, recover, --data-dir, /var/lib/fairlead/server, "--yes"]
      changed_when: true

    - name: Start the server
      ansible.builtin.systemd_service:
        name: fairlead-server.service
        state: started

- name: Wait for the server to become the leader
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['status', '--output', 'json'] }}"
  register: server_alone
  changed_when: false
  retries: "{{ (server_patience / 3) | int }}"
  delay: 3
  until: server_alone.rc == 0 and (server_alone.stdout | from_json).members | selectattr('leader') | length == 1

# They vote no longer, but their names are taken until they are removed.
- name: Remove the lost members
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['member', 'remove', item] }}"
  register: server_removed
  changed_when: server_removed.rc == 0
  failed_when:
    - server_removed.rc != 0
    - "'no member called' not in server_removed.stderr"
  loop: "{{ (server_before + fairlead_server_names) | unique | reject('equalto', inventory_hostname) | list }}"
  vars:
    server_before: "{{ (server_alone.stdout | from_json).members | map(attribute='name') | list }}"
