---
# Runs `fairlead snapshot` with server_snapshot_arguments. The identity file is on the host only meanwhile, in /run.
- name: Read the snapshot
  block:
    - name: Upload the identity file
      ansible.builtin.copy:
        src: "{{ fairlead_backup_identity }}"
        dest: /run/fairlead-restore.identity
        owner: root
        group: root
        mode: "0600"
      diff: false
      when: fairlead_backup_identity | length > 0

    - name: Run fairlead snapshot {{ server_snapshot_arguments | first }}
      ansible.builtin.command:
        argv: >-
          {{ ['/usr/bin/fairlead', 'snapshot'] + server_snapshot_arguments
             + (['--identity', '/run/fairlead-restore.identity'] if fairlead_backup_identity else []) }}
      register: server_snapshot_read
      changed_when: server_snapshot_arguments | first == 'restore'
  always:
    - name: Remove the identity file
      ansible.builtin.file:
        path: /run/fairlead-restore.identity
        state: absent
