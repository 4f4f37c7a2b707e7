---
- name: Write the configuration file
  ansible.builtin.template:
    src: agent.toml.j2
    dest: /etc/fairlead/agent.toml
    owner: root
    group: root
    mode: "0644"

- name: Check whether the servers accept the node certificate
  fairlead.fairlead.host_info:
    servers: "{{ fairlead_servers.split(',') }}"
  register: agent_before

# The rules stay in the kernel while the agent restarts with the token.
- name: Prepare the node to join
  ansible.builtin.include_tasks: token.yml
  when:
    - not fairlead_host.agent.joined or agent_before.agent.certificate == 'rejected'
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

- name: Wait for the node to join again
  fairlead.fairlead.host_info:
    servers: "{{ fairlead_servers.split(',') }}"
  register: agent_after
  retries: "{{ (agent_patience | int / 3) | int }}"
  delay: 3
  until: agent_after.agent.certificate == 'accepted'
  when:
    - agent_before.agent.certificate == 'rejected'
    - not ansible_check_mode

- name: Remove the join token
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /run/systemd/system/fairlead-agent.service.d/join.conf
    - /run/fairlead-join/agent
  notify: Reload units after joining
