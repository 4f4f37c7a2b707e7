---
- name: Apply the address pools
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['apply', '--filename', '-'] }}"
    stdin: "{{ {'apiVersion': 'fairlead.io/v1', 'kind': 'AddressPool', 'metadata': {'name': item.key}, 'spec': item.value} | to_json }}"
  loop: "{{ fairlead_address_pools | dict2items }}"
  loop_control:
    label: "{{ item.key }}"
  run_once: true
  register: fairlead_pool_applied
  changed_when: not fairlead_pool_applied.stdout.endswith(' unchanged')
  # The machine version rises a moment after the last server is upgraded.
  retries: "{{ fairlead_check_tries }}"
  delay: 3
  until: "'requires machine version' not in fairlead_pool_applied.stderr"
