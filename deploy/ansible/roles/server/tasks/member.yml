---
- name: Wait for the server to join
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['status', '--output', 'json'] }}"
  register: server_status
  changed_when: false
  retries: "{{ (server_patience / 3) | int }}"
  delay: 3
  until: >-
    server_status.rc == 0 and (server_status.stdout | from_json).members | selectattr('leader') | length == 1
    and (server_status.stdout | from_json).members | selectattr('name', 'equalto', inventory_hostname) | selectattr('error', 'equalto', '') | length == 1

- name: Promote the server to a voter
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['member', 'promote', inventory_hostname] }}"
  register: server_promoted
  changed_when: true
  retries: "{{ (server_patience / 3) | int }}"
  delay: 3
  until: server_promoted.rc == 0
  when: >-
    (server_status.stdout | from_json).members | selectattr('name', 'equalto', inventory_hostname) | rejectattr('voter') | length > 0

- name: Wait until the CAs are stored in the cluster
  ansible.builtin.wait_for:
    path: "/var/lib/fairlead/server/pki/ca/{{ item }}.pem"
    state: absent
    timeout: "{{ server_patience }}"
  loop: [client, peer]
  when: server_founding

- name: Remove the join token and bootstrap files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - "{{ server_founding_dir }}"
    - /run/systemd/system/fairlead-server.service.d/join.conf
    - /run/fairlead-join/server
  notify: Reload units after joining
