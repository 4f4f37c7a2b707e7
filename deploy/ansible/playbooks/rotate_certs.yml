---
# New authorities, and new certificates of everybody: servers by themselves, the administrator's here, nodes' by joining anew, a fifth
# at a time. With -e fairlead_retire=true the old authorities are trusted no longer: users whose configuration an old one signed
# need a new one (`fairlead user create`). Traffic goes on. Broken off, it goes on where it was when run again.
- name: Check that every host gets a new certificate before the old CAs are retired
  hosts: servers:agents
  max_fail_percentage: 0
  gather_facts: false
  tasks:
    - name: Refuse a partial run
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: no_limit
      vars:
        fairlead_required_hosts: "{{ groups['servers'] + groups['agents'] | default([]) }}"
      when: fairlead_retire | default(false) | bool

- name: Rotate the CAs
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Rotate the CAs
      ansible.builtin.include_role:
        name: fairlead.fairlead.server
        tasks_from: rotate

- name: Renew the nodes' certificates
  hosts: agents
  serial: "{{ fairlead_agents_at_once | default('20%') }}"
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Renew the node's certificate
      ansible.builtin.include_role:
        name: fairlead.fairlead.agent
        tasks_from: renew

- name: Retire the old CAs
  hosts: servers
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Retire the old CAs
      ansible.builtin.include_role:
        name: fairlead.fairlead.server
        tasks_from: retire
      when: fairlead_retire | default(false) | bool

- name: Check cluster health after the change
  ansible.builtin.import_playbook: fairlead.fairlead.check
