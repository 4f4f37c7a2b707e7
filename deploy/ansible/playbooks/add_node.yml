---
# Hosts that are new in the inventory. Only a cluster that is well takes them in.
- name: Check cluster health before the change
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Check cluster health
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: well

- name: Join the new hosts
  ansible.builtin.import_playbook: fairlead.fairlead.site
