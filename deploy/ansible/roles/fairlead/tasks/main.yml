---
- name: Check the inventory
  ansible.builtin.assert:
    that: item.holds
    fail_msg: "{{ item.otherwise }}"
    quiet: true
  loop:
    - about: servers
      holds: "{{ fairlead_server_names | length > 0 }}"
      otherwise: The inventory group `servers` is empty
    - about: number of servers
      holds: "{{ fairlead_server_names | length <= 5 }}"
      otherwise: At most five servers are supported, but the group `servers` has {{ fairlead_server_names | length }}
    - about: address
      holds: "{{ fairlead_addresses[inventory_hostname] is match('^([0-9.]+|[0-9a-fA-F:]*:[0-9a-fA-F:]+)$') }}"
      otherwise: >-
        {{ fairlead_addresses[inventory_hostname] }} is not an IP address. Set fairlead_address for {{ inventory_hostname }} to the
        address at which other hosts reach it
    - about: addresses
      holds: "{{ fairlead_addresses.values() | unique | length == fairlead_addresses | length }}"
      otherwise: Two hosts in the inventory have the same address
    - about: name
      holds: "{{ inventory_hostname is match('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$') }}"
      otherwise: "{{ inventory_hostname }} is not a valid node name: use lowercase letters, digits, '-' and '.'"
    - about: program
      holds: "{{ not fairlead_file or fairlead_file is file }}"
      otherwise: "fairlead_file: {{ fairlead_file }} does not exist or is not a file"
  loop_control:
    label: "{{ item.about }}"

- name: Gather Fairlead host facts
  fairlead.fairlead.host_info:
    staged: "{{ fairlead_staged }}"
  register: fairlead_host

- name: Check that the inventory agrees with the host's name and address in the cluster
  ansible.builtin.assert:
    that:
      - fairlead_host.agent.name == inventory_hostname
      - fairlead_host.agent.node_ip.split(',') | first == fairlead_addresses[inventory_hostname]
    fail_msg: >-
      This host is in the cluster as {{ fairlead_host.agent.name }} with the address {{ fairlead_host.agent.node_ip }}. Use that
      name in the inventory, and that address as ansible_host or fairlead_address
    quiet: true
  when: fairlead_host.agent.from_command

- name: Check that a package or binary is available
  ansible.builtin.assert:
    that: fairlead_file != '' or fairlead_host.installed != ''
    fail_msg: "Set fairlead_file to the path of the Debian package or binary on the Ansible control node"
    quiet: true

- name: Renew the administrator's configuration
  ansible.builtin.include_tasks: renew_admin.yml
  when: fairlead_host.server.active
