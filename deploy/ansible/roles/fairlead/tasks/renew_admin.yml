---
# The playbooks' certificate expires after a year, or may be revoked. The server renews the one in its data directory.
- name: Try the administrator's configuration
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['status', '--request-timeout', '5s'] }}"
    removes: "{{ fairlead_admin }}"
  register: fairlead_admin_trial
  changed_when: false
  failed_when: false

- name: Replace a configuration that the server refuses
  when: fairlead_admin_trial.rc | default(0) != 0
  block:
    - name: Try the server's own configuration
      ansible.builtin.command:
        argv: [/usr/bin/fairlead, --config, "{{ fairlead_server_admin }}", --server, "{{ fairlead_url_hosts[inventory_hostname] }}:7400",
               status, --request-timeout, 5s]
      register: fairlead_server_admin_trial
      changed_when: false
      failed_when: false

    - name: Copy the server's own configuration
      ansible.builtin.copy:
        src: "{{ fairlead_server_admin }}"
        remote_src: true
        dest: "{{ fairlead_admin }}"
        owner: root
        group: root
        mode: "0600"
      diff: false
      when: fairlead_server_admin_trial.rc | default(1) == 0
