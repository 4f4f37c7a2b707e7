---
# Takes unreachable servers out of the play, so that run_once chooses another.
- name: Connect to the servers
  ansible.builtin.ping:

- name: Renew the administrator's configuration
  ansible.builtin.include_tasks: renew_admin.yml

- name: Check cluster health
  ansible.builtin.command:
    argv: "{{ fairlead_cli + (['check'] if fairlead_agent_names else ['status']) }}"
  environment: "{{ fairlead_check_environment }}"
  register: fairlead_checked
  run_once: true
  changed_when: false
  failed_when: false
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: fairlead_checked.rc == 0

- name: Get the cluster status
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['status', '--output', 'json'] }}"
  register: fairlead_status
  changed_when: false
  failed_when: false
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: fairlead_status.rc == 0 and (fairlead_status.stdout | from_json).members | rejectattr('error', 'equalto', '') | length == 0

- name: Report failed health checks
  ansible.builtin.assert:
    that:
      - fairlead_checked.rc == 0
      - fairlead_status.rc == 0
      - (fairlead_status.stdout | from_json).members | rejectattr('error', 'equalto', '') | length == 0
      - (fairlead_status.stdout | from_json).alarms | length == 0
    fail_msg: |
      {{ fairlead_checked.stdout }} {{ fairlead_checked.stderr }}
      {{ fairlead_status.stdout }} {{ fairlead_status.stderr }}
    quiet: true
