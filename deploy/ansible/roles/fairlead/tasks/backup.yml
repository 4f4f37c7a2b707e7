---
- name: Create the backup directory
  ansible.builtin.file:
    path: "{{ fairlead_backups }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false
  run_once: true

- name: Save a snapshot
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['snapshot', 'save', '--force', '/etc/fairlead/backup.snapshot'] }}"
  run_once: true
  changed_when: true

- name: Verify the snapshot
  ansible.builtin.command:
    argv: [/usr/bin/fairlead, snapshot, status, /etc/fairlead/backup.snapshot, --output, json]
  register: fairlead_saved
  run_once: true
  changed_when: false

- name: Download the snapshot
  ansible.builtin.fetch:
    src: "{{ item.src }}"
    dest: "{{ fairlead_backups }}/{{ fairlead_saved_name }}.{{ item.as }}"
    flat: true
  run_once: true
  loop:
    - {src: /etc/fairlead/backup.snapshot, as: snapshot}
    - {src: "{{ fairlead_admin }}", as: admin.yaml}
  loop_control:
    label: "{{ item.as }}"
  vars:
    fairlead_saved_name: "{{ (fairlead_saved.stdout | from_json).clusterId }}-{{ (fairlead_saved.stdout | from_json).revision }}"

- name: Restrict the snapshot's permissions
  ansible.builtin.file:
    path: "{{ fairlead_backups }}/{{ fairlead_saved_name }}.{{ item }}"
    mode: "0600"
  delegate_to: localhost
  become: false
  run_once: true
  loop: [snapshot, admin.yaml]
  vars:
    fairlead_saved_name: "{{ (fairlead_saved.stdout | from_json).clusterId }}-{{ (fairlead_saved.stdout | from_json).revision }}"

- name: Remove the snapshot from the server
  ansible.builtin.file:
    path: /etc/fairlead/backup.snapshot
    state: absent
  run_once: true

- name: Print the snapshot's path
  ansible.builtin.debug:
    msg: >-
      {{ fairlead_backups }}/{{ (fairlead_saved.stdout | from_json).clusterId }}-{{ (fairlead_saved.stdout | from_json).revision }}.snapshot
  run_once: true
