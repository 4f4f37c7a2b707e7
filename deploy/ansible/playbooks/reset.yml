---
# Removes everything but the scheduled backups: -e fairlead_confirm=reset
- name: Uninstall Fairlead and delete its data
  hosts: servers:agents
  become: true
  gather_facts: false
  tasks:
    - name: Require confirmation
      ansible.builtin.assert:
        that: fairlead_confirm | default('') == 'reset'
        fail_msg: "This deletes the cluster's data and keys from {{ ansible_play_hosts | join(', ') }}. To confirm, pass -e fairlead_confirm=reset"
        quiet: true
      run_once: true

    - name: Uninstall Fairlead and delete its data
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: reset
      vars:
        fairlead_keeps_backups: true
