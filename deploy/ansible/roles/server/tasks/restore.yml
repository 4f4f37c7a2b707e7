---
# It may be from another snapshot.
- name: Remove what an interrupted restore has left
  ansible.builtin.file:
    path: /var/lib/fairlead/server.restored
    state: absent

- name: Restore the snapshot to a temporary directory
  ansible.builtin.include_tasks: read_snapshot.yml
  vars:
    server_snapshot_arguments: [restore, /etc/fairlead/restore.snapshot, --data-dir, /var/lib/fairlead/server.restored,
                                --name, "{{ inventory_hostname }}", --initial-cluster, "{{ server_inventory_list }}"]

# By the moment, so that a second restore keeps what the first one made, too.
- name: Move the existing data directory aside
  ansible.builtin.command:
    argv: [mv, --no-target-directory, /var/lib/fairlead/server, "/var/lib/fairlead/server.before-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}"]
    removes: /var/lib/fairlead/server

- name: Move the restored data into place
  ansible.builtin.command:
    argv: [mv, --no-target-directory, /var/lib/fairlead/server.restored, /var/lib/fairlead/server]
    removes: /var/lib/fairlead/server.restored

- name: Set the owner of the data directory
  ansible.builtin.file:
    path: /var/lib/fairlead/server
    state: directory
    recurse: true
    owner: fairlead
    group: fairlead

- name: Write the configuration file
  ansible.builtin.template:
    src: server.toml.j2
    dest: /etc/fairlead/server.toml
    owner: root
    group: root
    mode: "0644"
  vars:
    server_initial_cluster: "{{ server_inventory_list }}"
    server_join: ""

- name: Upload the administrator's configuration
  ansible.builtin.copy:
    src: "{{ server_saved_admin }}"
    dest: "{{ fairlead_admin }}"
    owner: root
    group: root
    mode: "0600"
  when: server_saved_admin is file
  vars:
    server_saved_admin: "{{ fairlead_backup | regex_replace('[.]age$', '') | regex_replace('[.]snapshot$', '') }}.admin.yaml"

- name: Remove the uploaded snapshot and old bootstrap files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/fairlead/restore.snapshot
    - "{{ server_founding_dir }}"
