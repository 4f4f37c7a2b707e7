---
# One host leaves, as a server, as a node, or as both: -e fairlead_node=NAME. One that is dead for good: also -e fairlead_dead=true.
# Afterwards take it out of the inventory.
- name: Validate the playbook arguments
  hosts: servers
  max_fail_percentage: 0
  gather_facts: false
  tasks:
    - name: Validate the host name
      ansible.builtin.assert:
        that:
          - fairlead_node | default('') in groups['servers'] + groups['agents'] | default([])
          - groups['servers'] | difference([fairlead_node]) | length > 0
        fail_msg: "Pass -e fairlead_node=NAME, where NAME is a host in the inventory other than the last server"
        quiet: true
      run_once: true

- name: Inspect the remaining servers
  hosts: servers:!{{ fairlead_node | default('unnamed') }}
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  vars:
    fairlead_without: "{{ fairlead_node }}"
  roles:
    - role: fairlead.fairlead.fairlead

- name: Update DNS resolvers on the remaining hosts
  hosts: servers:agents:!{{ fairlead_node | default('unnamed') }}
  become: true
  gather_facts: false
  vars:
    fairlead_without: "{{ fairlead_node }}"
  roles:
    - role: fairlead.fairlead.dns_client

- name: Remove the host from the cluster
  hosts: servers:!{{ fairlead_node | default('unnamed') }}
  any_errors_fatal: true
  become: true
  gather_facts: false
  vars:
    fairlead_without: "{{ fairlead_node }}"
  tasks:
    - name: Remove the host from the cluster
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: leave

- name: Uninstall Fairlead from the removed host
  hosts: "{{ fairlead_node | default('unnamed') }}"
  become: true
  gather_facts: false
  tasks:
    # The play before has no hosts if the other servers have failed, or --limit excludes them.
    - name: Verify that the host has left the cluster
      ansible.builtin.assert:
        that: groups['servers'] | map('extract', hostvars) | selectattr('fairlead_left', 'defined') | length > 0
        fail_msg: No other server has removed this host from the cluster, so its data is kept
        quiet: true

    - name: Uninstall Fairlead and delete its data
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: reset
      when: not fairlead_dead | default(false) | bool

- name: Delete the Node object
  hosts: servers:!{{ fairlead_node | default('unnamed') }}
  become: true
  gather_facts: false
  vars:
    fairlead_without: "{{ fairlead_node }}"
  tasks:
    - name: Delete the Node object
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: forget
