---
# When all servers but one are lost for good: -e fairlead_survivor=NAME becomes the only member; what the lost ones alone had is lost.
# Servers of the inventory that still answer are emptied. Then fairlead.fairlead.site lets them join anew.
- name: Inspect the surviving server
  hosts: servers:&{{ fairlead_survivor | default('unnamed') }}
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead

# A refusal on any host must end the playbook. Unlike any_errors_fatal, max_fail_percentage tolerates unreachable hosts.
- name: Check that a recovery is needed
  hosts: servers
  max_fail_percentage: 0
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Validate the host name
      ansible.builtin.assert:
        that: hostvars[fairlead_survivor].fairlead_host.server.data | default(false)
        fail_msg: "Pass -e fairlead_survivor=NAME, where NAME is a server in the inventory that still has its data"
        quiet: true
      run_once: true

    - name: Refuse a partial run
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: no_limit
      vars:
        fairlead_required_hosts: "{{ groups['servers'] }}"

    - name: Ask each server for a quorum
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: quorum

    # After an interrupted run, the survivor is a quorum by itself.
    - name: Verify that the quorum is lost
      ansible.builtin.assert:
        that: fairlead_quorum_voters in [[], [fairlead_survivor]]
        fail_msg: The cluster has a leader and a quorum, so it does not need recovery
        quiet: true

- name: Test the survivor's data while the others still have theirs
  hosts: "{{ fairlead_survivor | default('unnamed') }}"
  max_fail_percentage: 0
  become: true
  gather_facts: false
  tasks:
    - name: Preview the recovery
      ansible.builtin.include_role:
        name: fairlead.fairlead.server
        tasks_from: preview_recovery
      when: fairlead_quorum_voters != [inventory_hostname] and not ansible_check_mode

- name: Stop the lost servers that are still reachable
  hosts: servers:!{{ fairlead_survivor | default('unnamed') }}
  max_fail_percentage: 0
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Stop the server and move its data aside
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: empty_server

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
      when: not ansible_check_mode
