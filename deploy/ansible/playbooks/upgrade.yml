---
# The program of fairlead_file on every host: servers one by one, the leader last after it handed over; then agents, a fifth at a time.
# Traffic goes on. Broken off, it goes on where it was when run again.
- name: Upload Fairlead to every host
  hosts: servers:agents
  any_errors_fatal: true
  max_fail_percentage: 0
  become: true
  gather_facts: false
  roles:
    - role: fairlead.fairlead.fairlead
  tasks:
    - name: Upload the Fairlead package or binary
      ansible.builtin.include_role:
        name: fairlead.fairlead.fairlead
        tasks_from: stage

- name: Check cluster health before the change
  ansible.builtin.import_playbook: fairlead.fairlead.check

- name: Roll out binary and configuration changes
  ansible.builtin.import_playbook: fairlead.fairlead.roll

- name: Check cluster health after the change
  ansible.builtin.import_playbook: fairlead.fairlead.check
