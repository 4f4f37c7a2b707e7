---
- name: Check cluster health before the change
  ansible.builtin.include_tasks: gate.yml

- name: Hand over leadership
  when:
    - (fairlead_gate.stdout | from_json).members | selectattr('voter') | length > 1
    - (fairlead_gate.stdout | from_json).members | selectattr('leader') | map(attribute='name') | list == [inventory_hostname]
  block:
    - name: Transfer leadership to another server
      ansible.builtin.command:
        argv: "{{ fairlead_cli + ['operator', 'transfer-leader'] }}"
      register: fairlead_transferred
      changed_when: true
      retries: 5
      delay: 2
      until: fairlead_transferred.rc == 0

    - name: Wait for the new leader
      ansible.builtin.command:
        argv: "{{ fairlead_cli_here + ['status', '--output', 'json'] }}"
      register: fairlead_gate
      changed_when: false
      retries: "{{ fairlead_check_tries }}"
      delay: 1
      until: >-
        fairlead_gate.rc == 0
        and (fairlead_gate.stdout | from_json).members | selectattr('leader') | rejectattr('name', 'equalto', inventory_hostname) | length == 1

- name: Install Fairlead
  ansible.builtin.include_tasks: install.yml
  when: fairlead_host.differs

- name: Refresh Fairlead host facts
  fairlead.fairlead.host_info:
    staged: "{{ fairlead_staged }}"
  register: fairlead_host

- name: Restart the service if its binary or configuration changed
  ansible.builtin.systemd_service:
    name: fairlead-server.service
    state: restarted
  when: fairlead_host.server.stale

- name: Check cluster health after the change
  ansible.builtin.include_tasks: gate.yml
