---
- name: Upload the snapshot
  ansible.builtin.copy:
    src: "{{ fairlead_backup }}"
    dest: /etc/fairlead/restore.snapshot
    owner: root
    group: root
    mode: "0600"

- name: Verify the snapshot
  ansible.builtin.include_tasks: read_snapshot.yml
  vars:
    server_snapshot_arguments: [status, /etc/fairlead/restore.snapshot]
