---
- name: Detect the host's DNS resolver
  ansible.builtin.command:
    argv: [systemctl, is-active, --quiet, systemd-resolved.service]
  register: dns_client_resolved
  changed_when: false
  failed_when: false
  check_mode: false
  when: dns_client_mode == 'auto'

- name: Configure DNS resolution for Services
  ansible.builtin.include_tasks: "{{ dns_client_chosen }}.yml"
  when: dns_client_chosen != 'none'

- name: Test DNS resolution
  ansible.builtin.command:
    argv: [getent, ahosts, "{{ dns_client_probe }}"]
  register: dns_client_tried
  changed_when: false
  retries: 20
  delay: 3
  until: dns_client_tried.rc == 0
  when:
    - dns_client_chosen != 'none'
    - dns_client_probe != ''
    - not ansible_check_mode
