---
# Sets fairlead_quorum_voters to the cluster's voters if this host's server has a quorum, and otherwise to an empty list.
# The status alone cannot tell, because a leader that has lost its followers still reports itself as the leader.
- name: Make a linearizable read
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['get', 'namespace', 'default', '--request-timeout', '10s'] }}"
  register: fairlead_quorum_read
  changed_when: false
  failed_when: false
  check_mode: false

- name: List the members
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['status', '--output', 'json', '--request-timeout', '10s'] }}"
  register: fairlead_quorum_status
  changed_when: false
  failed_when: false
  check_mode: false

- name: Gather Fairlead host facts
  fairlead.fairlead.host_info:
  register: fairlead_quorum_host

# The status needs no quorum. If it fails too, the failed read proves nothing.
- name: Check that a running server answers
  ansible.builtin.assert:
    that: fairlead_quorum_status.rc | default(1) == 0
    fail_msg: >-
      The server runs but does not answer, so it may have a quorum. Repair {{ fairlead_admin }}, or stop the server if it is
      broken. {{ fairlead_quorum_status.stderr | default('') }}
    quiet: true
  when: fairlead_quorum_host.server.active | default(false) or fairlead_quorum_read.rc | default(1) == 0

- name: Record the voters of the quorum
  ansible.builtin.set_fact:
    fairlead_quorum_voters: >-
      {{ (fairlead_quorum_status.stdout | from_json).members | selectattr('voter') | map(attribute='name') | list
         if fairlead_quorum_read.rc | default(1) == 0 else [] }}
