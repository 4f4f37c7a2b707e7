---
# The whole state and the administrator's configuration, into fairlead_backups. They hold the cluster's keys.
- name: Back up the cluster state
  hosts: servers
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Save a snapshot
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: backup
