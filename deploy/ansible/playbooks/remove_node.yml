---
# One host leaves, as a server, as a node, or as both: -e fairlead_node=NAME. One that is dead for good: also -e fairlead_dead=true.
# Afterwards take it out of the inventory.
- name: Validate the playbook arguments
  hosts: servers
  any_errors_fatal: true
  become: true
  gather_facts: false
  ignore_unreachable: "{{ fairlead_dead | default(false) | bool }}"
  vars:
    fairlead_without: "{{ fairlead_node | default('') }}"
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Validate the host name
      ansible.builtin.assert:
        that:
          - fairlead_node | default('') in groups['servers'] + groups['agents'] | default([])
          - fairlead_server_names | length > 0
        fail_msg: "Pass -e fairlead_node=NAME, where NAME is a host in the inventory other than the last server"
        quiet: true
      run_once: true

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
