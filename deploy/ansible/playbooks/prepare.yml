---
# What a host needs before it joins. Part of site and restore.
- name: Prepare every host
  hosts: servers:agents
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: true
  gather_subset: ["!all", "!min", hardware, virtual]
  roles:
    - role: fairlead.fairlead.prereq
    - role: fairlead.fairlead.firewall
  tasks:
    - name: Upload the Fairlead package or binary
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: stage

    # Where there is one, it is exchanged host by host, below.
    - name: Install Fairlead
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: install
      when:
        - fairlead_host.installed == '' or not (fairlead_host.users and fairlead_host.server.known and fairlead_host.agent.known)
        - not ansible_check_mode
