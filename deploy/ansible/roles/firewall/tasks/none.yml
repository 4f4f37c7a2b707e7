---
- name: Stop the firewall unit
  ansible.builtin.systemd_service:
    name: fairlead-firewall.service
    enabled: false
    state: stopped
  register: firewall_stopped
  failed_when:
    - firewall_stopped is failed
    - "'Could not find the requested service' not in firewall_stopped.msg | default('')"

- name: Remove the firewall rules
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /etc/systemd/system/fairlead-firewall.service
    - /etc/fairlead/firewall.nft
