---
# Every member's, node's and the administrator's certificate is new by now.
- name: Get the CA status
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['cert', 'status'] }}"
  register: server_certs
  run_once: true
  changed_when: false

- name: Retire the old CA generations
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['cert', 'retire', item.split()[0], item.split()[2], '--force'] }}"
  run_once: true
  changed_when: true
  loop: "{{ server_certs.stdout_lines | select('match', '^(client|peer) CA .* no ') | list }}"
