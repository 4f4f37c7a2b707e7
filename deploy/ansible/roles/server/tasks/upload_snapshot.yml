---
- name: Check that the data directory can be moved aside
  ansible.builtin.assert:
    that: "'/var/lib/fairlead/server' not in (ansible_facts.mounts | default([]) | map(attribute='mount') | list)"
    fail_msg: /var/lib/fairlead/server is a mount point. Mount the disk at /var/lib/fairlead instead, or restore by hand
    quiet: true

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
    server_snapshot_arguments: [status, /etc/fairlead/restore.snapshot, --output, json]

- name: Check that the snapshot has this cluster domain
  ansible.builtin.assert:
    that: server_saved_domain in ['', server_cluster_domain]
    fail_msg: The backup has the cluster domain {{ server_saved_domain }}. Set server_cluster_domain to it
    quiet: true
  vars:
    # Backups from before 0.5.0 have none.
    server_saved_domain: "{{ (server_snapshot_read.stdout | from_json).clusterDomain | default('', true) }}"
  when: not ansible_check_mode
