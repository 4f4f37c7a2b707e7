---
# A server outside --limit may have a cluster's data.
- name: Refuse to bootstrap on only some servers
  ansible.builtin.include_role:
    name: fairlead.fairlead.fairlead
    tasks_from: no_limit
  vars:
    fairlead_required_hosts: "{{ fairlead_server_names }}"
  when:
    - server_founding
    - not ansible_check_mode

- name: Bootstrap the cluster
  ansible.builtin.include_tasks: found.yml
  when:
    - server_founding
    - not ansible_check_mode

- name: Check for an existing member that has lost its data
  ansible.builtin.include_tasks: lost.yml
  when:
    - server_new
    - not server_founding
    - not ansible_check_mode

- name: Write the configuration file
  ansible.builtin.template:
    src: server.toml.j2
    dest: /etc/fairlead/server.toml
    owner: root
    group: root
    mode: "0644"

- name: Check the receiver of notifications
  ansible.builtin.assert:
    that:
      - ('url' in server_notify) != ('program' in server_notify)
      - server_notify | list | difference(['url', 'program', 'format', 'delay']) == []
      - server_notify.program | default([]) is not string
    fail_msg: server_notify needs either url or program (a list), and may also have format and delay.
    quiet: true
  when: server_notify | length > 0

# The server reads the file without a restart.
- name: Write the receiver of notifications
  ansible.builtin.template:
    src: notify.toml.j2
    dest: "{{ server_settings['notify-file'] | default('/etc/fairlead/notify.toml') }}"
    owner: root
    group: fairlead
    mode: "0640"
  diff: false
  when:
    - server_notify | length > 0
    - fairlead_host.server.known or not ansible_check_mode

- name: Prepare a new server to join
  ansible.builtin.include_tasks: token.yml
  when:
    - server_join != ''
    - not server_found.certificates
    - not ansible_check_mode

- name: Start the server
  ansible.builtin.systemd_service:
    name: fairlead-server.service
    enabled: true
    state: started
  when: fairlead_host.server.known or not ansible_check_mode

- name: Copy the administrator's configuration to every server
  ansible.builtin.include_tasks: admin.yml
  when:
    - not fairlead_host.admin
    - not ansible_check_mode

- name: Complete the server's membership
  ansible.builtin.include_tasks: member.yml
  when: not ansible_check_mode
