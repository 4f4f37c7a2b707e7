---
# Hosts that run something else than they have, one after the other. Part of site and upgrade.
- name: Plan the rolling update of the servers
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Determine the server update order
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: order
      when: not ansible_check_mode

- name: Update the servers
  hosts: fairlead_rolling
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  tasks:
    - name: Update the server
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: roll_server

- name: Plan the rolling update of the agents
  hosts: agents
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Group the agents to update
      ansible.builtin.group_by:
        key: >-
          {{ 'fairlead_rolling_agents' if fairlead_host.differs or fairlead_host.agent.stale or fairlead_host.dns_standby.stale
             else 'fairlead_current_agents' }}
      changed_when: false
      when: not ansible_check_mode

- name: Update the agents
  hosts: fairlead_rolling_agents
  serial: "{{ fairlead_agents_at_once | default('20%') }}"
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  tasks:
    - name: Update the agent
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: roll_agent
