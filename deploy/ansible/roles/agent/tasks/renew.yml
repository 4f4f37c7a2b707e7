---
# The rules stay in the kernel while the agent restarts.
- name: Renew the node certificate
  ansible.builtin.command:
    argv: [runuser, --user, fairlead-agent, --, /usr/bin/fairlead, --config, /etc/fairlead/agent.toml, agent, renew]
  changed_when: true

- name: Restart the agent
  ansible.builtin.systemd_service:
    name: fairlead-agent.service
    state: restarted

- name: Restart the DNS standby
  ansible.builtin.systemd_service:
    name: fairlead-dns-standby.service
    state: restarted
  when: fairlead_host.dns_standby.active

- name: Check every node
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['check'] }}"
  environment: "{{ fairlead_check_environment }}"
  delegate_to: "{{ fairlead_speaker }}"
  run_once: true
  register: agent_gate
  changed_when: false
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: agent_gate.rc == 0
