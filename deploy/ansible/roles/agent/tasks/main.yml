---
- name: Write the configuration file
  ansible.builtin.template:
    src: agent.toml.j2
    dest: /etc/fairlead/agent.toml
    owner: root
    group: root
    mode: "0644"

- name: Prepare a new node to join
  ansible.builtin.include_tasks: token.yml
  when:
    - not fairlead_host.agent.joined
    - not ansible_check_mode

- name: Start the agent
  ansible.builtin.systemd_service:
    name: fairlead-agent.service
    enabled: true
    state: started
  when: fairlead_host.agent.known or not ansible_check_mode

- name: Wait for the node to join
  ansible.builtin.wait_for:
    path: /var/lib/fairlead/agent/node.pem
    timeout: "{{ agent_patience }}"
  when:
    - not fairlead_host.agent.joined
    - not ansible_check_mode

- name: Remove the join token
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /run/systemd/system/fairlead-agent.service.d/join.conf
    - /run/fairlead-join/agent
  notify: Reload units after joining
