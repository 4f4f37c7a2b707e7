---
# Fails, and says what is wrong.
- name: Check the cluster
  hosts: servers
  become: true
  gather_facts: false
  tasks:
    - name: Check every node and member
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: check
      when: not ansible_check_mode
