---
# A new cluster of the inventory's servers, made of a backup: -e fairlead_backup=FILE.snapshot. Also on hosts that lost everything.
# An encrypted backup also needs -e fairlead_backup_identity=FILE.
# What the servers had is kept beside it, in /var/lib/fairlead/server.before-….
- name: Check the backup
  hosts: localhost
  connection: local
  gather_facts: false
  tasks:
    - name: Check that the snapshot file exists
      ansible.builtin.assert:
        that: fairlead_backup | default('') is file
        fail_msg: "Pass -e fairlead_backup=FILE, where FILE is a snapshot from fairlead.fairlead.backup or `fairlead snapshot save`"
        quiet: true

- name: Prepare every host
  ansible.builtin.import_playbook: fairlead.fairlead.prepare

- name: Verify the snapshot while the servers still run
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Refuse a partial run
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: no_limit
      vars:
        fairlead_required_hosts: "{{ groups['servers'] }}"

    - name: Upload and verify the snapshot
      ansible.builtin.include_role:
        name: fairlead.fairlead.server
        tasks_from: upload_snapshot

- name: Stop the servers
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  tasks:
    - name: Stop the server
      ansible.builtin.systemd_service:
        name: fairlead-server.service
        state: stopped

- name: Restore the servers from the snapshot
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Restore the server's data directory
      ansible.builtin.include_role:
        name: fairlead.fairlead.server
        tasks_from: restore

- name: Start the cluster
  ansible.builtin.import_playbook: fairlead.fairlead.site
