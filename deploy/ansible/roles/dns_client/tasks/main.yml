---
- name: Configure DNS resolution for Services
  ansible.builtin.include_tasks: configure.yml
  when: dns_client_mode != 'none'
