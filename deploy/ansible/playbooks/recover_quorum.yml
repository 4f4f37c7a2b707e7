---
# When all servers but one are lost for good: -e fairlead_survivor=NAME becomes the only member; what the lost ones alone had is lost.
# Servers of the inventory that still answer are emptied. Then fairlead.fairlead.site lets them join anew.
- name: Validate the playbook arguments
  hosts: servers
  become: true
  gather_facts: false
  ignore_unreachable: true
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Validate the host name
      ansible.builtin.assert:
        that: fairlead_survivor | default('') in groups['servers'] and hostvars[fairlead_survivor].fairlead_host.server.data
        fail_msg: "Pass -e fairlead_survivor=NAME, where NAME is a server in the inventory that still has its data"
        quiet: true
      run_once: true

    - name: Get the cluster status from the surviving server
      ansible.builtin.command:
        argv: "{{ fairlead_cli_here + ['status', '--output', 'json'] }}"
      register: fairlead_alone
      changed_when: false
      failed_when: false
      when: inventory_hostname == fairlead_survivor

    - name: Verify that the quorum is lost
      ansible.builtin.assert:
        that: >-
          fairlead_alone.rc != 0
          or (fairlead_alone.stdout | from_json).members | selectattr('leader') | length == 0
          or (fairlead_alone.stdout | from_json).members | length == 1
          or (fairlead_alone.stdout | from_json).members | selectattr('leader') | map(attribute='name') | first == fairlead_survivor
             and (fairlead_alone.stdout | from_json).members | selectattr('voter') | length == 1
        fail_msg: The cluster has a leader and a quorum, so it does not need recovery
        quiet: true
      when: inventory_hostname == fairlead_survivor

- name: Stop the lost servers that are still reachable
  hosts: servers:!{{ fairlead_survivor | default('unnamed') }}
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Stop the server and move its data aside
      ansible.builtin.include_role:
        name: fairlead.fairlead.server
        tasks_from: empty

- name: Make the survivor the only member
  hosts: "{{ fairlead_survivor | default('unnamed') }}"
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Recover from quorum loss
      ansible.builtin.include_role:
        name: fairlead.fairlead.server
        tasks_from: recover
