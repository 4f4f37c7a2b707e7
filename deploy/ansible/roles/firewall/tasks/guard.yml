---
- name: Write the firewall rules
  ansible.builtin.template:
    src: firewall.nft.j2
    dest: /etc/fairlead/firewall.nft
    owner: root
    group: root
    mode: "0644"
    # The kernel is asked whether it would take them.
    validate: nft --check --file %s
  notify: Load the rules

- name: Install the firewall unit
  ansible.builtin.template:
    src: fairlead-firewall.service.j2
    dest: /etc/systemd/system/fairlead-firewall.service
    owner: root
    group: root
    mode: "0644"
  notify: Load the rules

- name: Enable the firewall unit
  ansible.builtin.systemd_service:
    name: fairlead-firewall.service
    daemon_reload: true
    enabled: true
    state: started
  when: fairlead_host.firewall.known or not ansible_check_mode

- name: Load changed firewall rules now
  ansible.builtin.meta: flush_handlers
