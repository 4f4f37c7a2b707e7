---
# Of all servers one speaks. What has left already is left alone.
- name: List the members and nodes
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['status', '--output', 'json'] }}"
  register: fairlead_in
  run_once: true
  changed_when: false
  check_mode: false

- name: Drain the node
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['drain', 'node', fairlead_without, '--force', '--grace', fairlead_drain_grace] }}"
  run_once: true
  register: fairlead_drained
  changed_when: true
  # A service that has nothing else stays where it is, until the node is gone.
  failed_when: false
  when: >-
    not fairlead_dead | default(false) | bool
    and (fairlead_in.stdout | from_json).nodes | selectattr('name', 'equalto', fairlead_without) | selectattr('live') | length > 0

- name: Print drain errors
  ansible.builtin.debug:
    msg: "{{ fairlead_drained.stderr_lines }}"
  run_once: true
  when: fairlead_drained.rc | default(0) != 0

- name: Remove the member
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['member', 'remove', fairlead_without] }}"
  run_once: true
  register: fairlead_removed
  changed_when: true
  retries: 10
  delay: 3
  until: fairlead_removed.rc == 0
  when: (fairlead_in.stdout | from_json).members | selectattr('name', 'equalto', fairlead_without) | length > 0

- name: Record that the host has left
  ansible.builtin.set_fact:
    fairlead_left: true
