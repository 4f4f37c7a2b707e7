---
# A cluster as the inventory says: two groups, `servers` and `agents`. It may be run at any time, and again after it broke off.
# Plays set max_fail_percentage too, because any_errors_fatal alone lets later plays run on other hosts if one was unreachable.
- name: Prepare every host
  ansible.builtin.import_playbook: fairlead.fairlead.prepare

- name: Bootstrap or join the cluster
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.server

- name: Join the nodes
  hosts: agents
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.agent

- name: Roll out binary and configuration changes
  ansible.builtin.import_playbook: fairlead.fairlead.roll

- name: Configure the address pools and the pod network
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  tasks:
    - name: Apply the address pools
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: address_pools
      when: not ansible_check_mode

    - name: Enable the pod network
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: pod_network
      when: not ansible_check_mode

- name: Configure DNS resolution for Services
  hosts: servers:agents
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.dns_client

- name: Create the container engines' networks
  hosts: agents
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  tasks:
    - name: Create the network
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: engine_network
      when: not ansible_check_mode

- name: Check the cluster
  ansible.builtin.import_playbook: fairlead.fairlead.check
