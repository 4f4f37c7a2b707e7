---
- name: Get the CA status
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['cert', 'status'] }}"
  register: server_certs
  run_once: true
  changed_when: false

# An authority of less than a day ago that has a predecessor is that of a run that was broken off.
- name: Rotate the CAs
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['cert', 'rotate', item] }}"
  run_once: true
  changed_when: true
  loop: [client, peer]
  when: >-
    server_generations | length == 1 or server_newest.split()[4] < server_yesterday
  vars:
    server_generations: "{{ server_certs.stdout_lines | select('match', '^' ~ item ~ ' CA ') | list }}"
    server_newest: "{{ server_generations | last }}"
    server_yesterday: "{{ '%Y-%m-%dT%H:%M:%SZ' | strftime(now(utc=true).timestamp() - 86400, utc=true) }}"

- name: Wait until the server has new certificates
  ansible.builtin.command:
    argv: "{{ fairlead_cli_here + ['cert', 'status'] }}"
  register: server_certs_here
  changed_when: false
  retries: "{{ (server_patience / 3) | int }}"
  delay: 3
  until: >-
    server_certs_here.rc == 0
    and (server_certs_here.stdout_lines | select('match', '^server of ') | map('split') | map(attribute=3) | first)
        >= (server_certs_here.stdout_lines | select('match', '^client CA ') | map('split') | map(attribute=4) | last)
    and (server_certs_here.stdout_lines | select('match', '^peer of ') | map('split') | map(attribute=3) | first)
        >= (server_certs_here.stdout_lines | select('match', '^peer CA ') | map('split') | map(attribute=4) | last)

- name: Create a new administrator configuration
  ansible.builtin.command:
    argv: "{{ fairlead_cli + ['user', 'create', 'admin', '--group', 'fairlead:admins'] }}"
  register: server_new_admin
  run_once: true
  changed_when: true
  no_log: true

- name: Write the administrator's configuration on every server
  ansible.builtin.copy:
    content: "{{ server_new_admin.stdout }}\n"
    dest: "{{ fairlead_admin }}"
    owner: root
    group: root
    mode: "0600"
  no_log: true
