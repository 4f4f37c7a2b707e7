---
# Sets fairlead_quorum_voters to the cluster's voters if this host's server has a quorum, and otherwise to an empty list.
# The status alone cannot tell, because a leader that has lost its followers still reports itself as the leader.
- name: Make a linearizable read
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['get', 'namespace', 'default', '--request-timeout', '10s'] }}"
  register: fairlead_quorum_read
  changed_when: false
  failed_when: false

- name: List the members
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['status', '--output', 'json', '--request-timeout', '10s'] }}"
  register: fairlead_quorum_status
  changed_when: false
  failed_when: false

- name: Record the voters of the quorum
  ansible.builtin.set_fact:
    fairlead_quorum_voters: >-
      {{ [] if fairlead_quorum_read.rc | default(1) != 0
         else ['unknown'] if fairlead_quorum_status.rc | default(1) != 0
         else (fairlead_quorum_status.stdout | from_json).members | selectattr('voter') | map(attribute='name') | list }}
