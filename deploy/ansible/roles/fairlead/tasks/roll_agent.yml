---
# Rules stay in the kernel while an agent is away.
- name: Install Fairlead
  ansible.builtin.include_tasks: install.yml
  when: fairlead_host.differs

- name: Refresh Fairlead host facts
  fairlead.fairlead.host_info:
    staged: "{{ fairlead_staged }}"
  register: fairlead_host

# Not at the same time as the agent, so that one of them always answers.
- name: Restart the DNS standby if its binary or configuration changed
  ansible.builtin.systemd_service:
    name: fairlead-dns-standby.service
    state: restarted
  when: fairlead_host.dns_standby.stale

# A restart keeps the node's LoadBalancer addresses and their connections. A stop would move them to another node.
- name: Restart the service if its binary or configuration changed
  ansible.builtin.systemd_service:
    name: fairlead-agent.service
    state: restarted
  when: fairlead_host.agent.stale

- name: Check every node
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['check'] }}"
  environment: "{{ fairlead_check_environment }}"
  delegate_to: "{{ fairlead_speaker }}"
  run_once: true
  register: fairlead_gate_nodes
  changed_when: false
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: fairlead_gate_nodes.rc == 0
