---
- name: Find the leader
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['status', '--output', 'json'] }}"
  register: fairlead_led
  run_once: true
  changed_when: false
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: fairlead_led.rc == 0

- name: Order the followers before the leader
  ansible.builtin.add_host:
    name: "{{ item }}"
    groups: [fairlead_rolling]
  loop: "{{ fairlead_rolling_names | reject('in', fairlead_leaders) | list + fairlead_rolling_names | select('in', fairlead_leaders) | list }}"
  run_once: true
  changed_when: false
  vars:
    fairlead_leaders: "{{ (fairlead_led.stdout | from_json).members | selectattr('leader') | map(attribute='name') | list }}"
    fairlead_rolling_names: >-
      {%- set found = [] -%}
      {%- for name in ansible_play_hosts if hostvars[name].fairlead_host.differs or hostvars[name].fairlead_host.server.stale -%}
      {%- set _ = found.append(name) -%}
      {%- endfor -%}
      {{ found }}
