---
- name: Check that a cluster exists
  ansible.builtin.assert:
    that: fairlead_members_here | length > 0
    fail_msg: "No server in the inventory has cluster data. Run fairlead.fairlead.site to create a cluster"
    quiet: true
  run_once: true

- name: Check cluster health
  ansible.builtin.command:
    argv: "{{ fairlead_cli + (['check'] if fairlead_agent_names else ['status']) }}"
  environment: "{{ fairlead_check_environment }}"
  delegate_to: "{{ fairlead_members_here | first }}"
  run_once: true
  register: fairlead_checked
  changed_when: false
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: fairlead_checked.rc == 0
