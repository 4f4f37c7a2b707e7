---
- name: Inspect /etc/resolv.conf
  ansible.builtin.stat:
    path: /etc/resolv.conf
  register: dns_client_file

- name: Check that no other program manages /etc/resolv.conf
  ansible.builtin.assert:
    that: not dns_client_file.stat.exists or not dns_client_file.stat.islnk
    fail_msg: >-
      /etc/resolv.conf is a symlink to {{ dns_client_file.stat.lnk_source | default('') }}, which another program manages. Install systemd-resolved,
      or configure that program to use {{ dns_client_servers | join(', ') }} for ~{{ dns_client_domain }} and set dns_client_mode to none
    quiet: true

- name: Back up /etc/resolv.conf
  ansible.builtin.copy:
    src: /etc/resolv.conf
    dest: /etc/fairlead/resolv.conf.before
    remote_src: true
    force: false
    owner: root
    group: root
    mode: "0644"
  when:
    - dns_client_file.stat.exists
    - not ansible_check_mode

- name: Read the original resolv.conf
  ansible.builtin.slurp:
    src: "{{ '/etc/resolv.conf' if ansible_check_mode else '/etc/fairlead/resolv.conf.before' }}"
  register: dns_client_before
  when: dns_client_file.stat.exists

- name: Add the Fairlead servers to /etc/resolv.conf
  ansible.builtin.template:
    src: resolv.conf.j2
    dest: /etc/resolv.conf
    owner: root
    group: root
    mode: "0644"
