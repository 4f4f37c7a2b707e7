---
- name: List the nodes
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['get', 'nodes', '--output', 'name'] }}"
  register: fairlead_nodes
  run_once: true
  changed_when: false
  check_mode: false

- name: Delete the Node object
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['delete', 'node', fairlead_without] }}"
  run_once: true
  changed_when: true
  when: ('node/' ~ fairlead_without) in fairlead_nodes.stdout_lines
