---
- name: List the members
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['status', '--output', 'json'] }}"
  delegate_to: "{{ server_living | first }}"
  register: server_known
  changed_when: false
  retries: 10
  delay: 3
  until: server_known.rc == 0

- name: Fail if an existing member has lost its data
  ansible.builtin.assert:
    that: server_found.certificates or inventory_hostname not in (server_known.stdout | from_json).members | map(attribute='name')
    fail_msg: >-
      {{ inventory_hostname }} is a member of the cluster, and its data is gone. Remove it first, then run this again to rejoin it:
      ansible-playbook fairlead.fairlead.remove_node -e fairlead_node={{ inventory_hostname }}
    quiet: true
