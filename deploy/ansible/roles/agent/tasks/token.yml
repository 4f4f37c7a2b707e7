---
# The token lives in memory only, and is good for one who joins.
- name: Create a join token
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['token', 'create', '--role', 'agent', '--single-use', '--ttl', '15m', '--description', inventory_hostname] }}"
  delegate_to: "{{ fairlead_speaker }}"
  register: agent_token
  changed_when: true
  no_log: true

- name: Create the directory for the join token
  ansible.builtin.file:
    path: "{{ item }}"
    state: directory
    owner: root
    group: root
    mode: "0700"
  loop:
    - /run/fairlead-join
    - /run/systemd/system/fairlead-agent.service.d

- name: Pass the join token to the agent
  ansible.builtin.copy:
    content: "{{ item.content }}"
    dest: "{{ item.dest }}"
    owner: root
    group: root
    mode: "0600"
  loop:
    - {dest: /run/fairlead-join/agent, content: "FAIRLEAD_TOKEN={{ agent_token.stdout }}\n"}
    - {dest: /run/systemd/system/fairlead-agent.service.d/join.conf, content: "[Service]\nEnvironmentFile=-/run/fairlead-join/agent\n"}
  loop_control:
    label: "{{ item.dest }}"
  no_log: true

- name: Reload systemd
  ansible.builtin.systemd_service:
    name: fairlead-agent.service
    daemon_reload: true
    state: restarted
