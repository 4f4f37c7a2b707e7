---
# This server is in, every member is well and up to date, every node serves what it should.
- name: Wait for a leader and healthy members
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['status', '--output', 'json'] }}"
  register: fairlead_gate
  changed_when: false
  retries: "{{ fairlead_check_tries * 2 }}"
  delay: 2
  until: >-
    fairlead_gate.rc == 0
    and (fairlead_gate.stdout | from_json).members | selectattr('leader') | length == 1
    and (fairlead_gate.stdout | from_json).members | rejectattr('error', 'equalto', '') | length == 0
    and (fairlead_gate.stdout | from_json).members | map(attribute='appliedIndex') | max
        - (fairlead_gate.stdout | from_json).members | map(attribute='appliedIndex') | min < 1000

- name: Check every node
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['check'] }}"
  environment: "{{ fairlead_check_environment }}"
  register: fairlead_gate_nodes
  changed_when: false
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: fairlead_gate_nodes.rc == 0
  when: fairlead_agent_names | length > 0
