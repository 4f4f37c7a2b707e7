---
- name: Create the backup directory
  ansible.builtin.file:
    path: "{{ fairlead_backups }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false
  run_once: true

- name: Save and verify a snapshot
  ansible.builtin.command:
    argv: >-
      {{ fairlead_cli + ['snapshot', 'save', '--force', '/etc/fairlead/backup.snapshot']
         + (['--recipient', fairlead_backup_recipients | join(',')] if fairlead_backup_recipients else []) }}
  register: fairlead_saved
  run_once: true
  changed_when: true

- name: Name the files after the cluster and revision
  ansible.builtin.set_fact:
    fairlead_saved_name: "{{ fairlead_saved.stdout | regex_findall('cluster ([^ ]+) at revision ([0-9]+)') | first | join('-') }}"
    fairlead_saved_suffix: "{{ 'snapshot.age' if fairlead_backup_recipients else 'snapshot' }}"
  run_once: true

- name: Download the snapshot
  ansible.builtin.fetch:
    src: "{{ item.src }}"
    dest: "{{ fairlead_backups }}/{{ fairlead_saved_name }}.{{ item.as }}"
    flat: true
  run_once: true
  loop:
    - {src: /etc/fairlead/backup.snapshot, as: "{{ fairlead_saved_suffix }}"}
    - {src: "{{ fairlead_admin }}", as: admin.yaml}
  loop_control:
    label: "{{ item.as }}"

- name: Restrict the snapshot's permissions
  ansible.builtin.file:
    path: "{{ fairlead_backups }}/{{ fairlead_saved_name }}.{{ item }}"
    mode: "0600"
  delegate_to: localhost
  become: false
  run_once: true
  loop: ["{{ fairlead_saved_suffix }}", admin.yaml]

- name: Remove the snapshot from the server
  ansible.builtin.file:
    path: /etc/fairlead/backup.snapshot
    state: absent
  run_once: true

- name: Print the snapshot's path
  ansible.builtin.debug:
    msg: "{{ fairlead_backups }}/{{ fairlead_saved_name }}.{{ fairlead_saved_suffix }}"
  run_once: true
