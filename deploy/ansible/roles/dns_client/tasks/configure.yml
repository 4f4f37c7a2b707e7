---
- name: Refresh Fairlead host facts
  fairlead.fairlead.host_info:
  register: dns_client_host

# In check mode, the earlier roles have not installed anything.
- name: Check that the installed binary can configure the resolver
  ansible.builtin.assert:
    that: dns_client_host.dns_command or ansible_check_mode
    fail_msg: The installed binary has no `fairlead dns` command. Run the upgrade playbook first, or set dns_client_mode to none
    quiet: true

- name: Configure the host's resolver
  ansible.builtin.command:
    argv: "{{ dns_client_command }}"
  register: dns_client_result
  check_mode: false
  changed_when: "'host resolver unchanged' not in dns_client_result.stdout"
  # In check mode, the earlier roles have not started or reconfigured the daemons, so none may answer yet.
  failed_when:
    - dns_client_result.rc != 0
    - not (ansible_check_mode and 'no usable name server' in dns_client_result.stderr)
  retries: 5
  delay: 3
  until: ansible_check_mode or 'no usable name server' not in dns_client_result.stderr
  when: dns_client_host.dns_command

- name: Print warnings about the host's resolver
  ansible.builtin.debug:
    msg: "{{ dns_client_result.stderr_lines }}"
  when: dns_client_result.stderr | default('') != ''

- name: Test DNS resolution
  ansible.builtin.command:
    argv: [getent, ahosts, "{{ dns_client_probe }}"]
  register: dns_client_tried
  changed_when: false
  retries: 20
  delay: 3
  until: dns_client_tried.rc == 0
  when:
    - dns_client_state == 'present'
    - dns_client_probe != ''
    - not ansible_check_mode
