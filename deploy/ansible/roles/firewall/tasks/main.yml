---
- name: Configure the firewall for Fairlead's ports
  ansible.builtin.include_tasks: "{{ firewall_mode }}.yml"
