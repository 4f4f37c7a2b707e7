---
# Removes Fairlead's services, rules, data, keys and users, and what the roles set.
- name: Gather Fairlead host facts
  fairlead.fairlead.host_info:
  register: fairlead_host

# Before anything stops, so that the host resolves names throughout.
- name: Restore the host's resolver
  ansible.builtin.command:
    argv: [/usr/bin/fairlead, dns, uninstall]
  register: fairlead_dns_removed
  changed_when: "'host resolver unchanged' not in fairlead_dns_removed.stdout"
  when: fairlead_host.dns_command

- name: Print warnings about the host's resolver
  ansible.builtin.debug:
    msg: "{{ fairlead_dns_removed.stderr_lines }}"
  when: fairlead_dns_removed.stderr | default('') != ''

- name: Stop the Fairlead services
  ansible.builtin.systemd_service:
    name: "{{ item.name }}.service"
    enabled: false
    state: stopped
  when: item.is.known
  loop:
    - {name: fairlead-dns-standby, is: "{{ fairlead_host.dns_standby }}"}
    - {name: fairlead-agent, is: "{{ fairlead_host.agent }}"}
    - {name: fairlead-server, is: "{{ fairlead_host.server }}"}
    - {name: fairlead-firewall, is: "{{ fairlead_host.firewall }}"}
  loop_control:
    label: "{{ item.name }}"

# The rules guard the pod network, so that goes first.
- name: Delete the pod network from the container engines
  ansible.builtin.command:
    argv: [/usr/bin/fairlead, network, delete]
  register: fairlead_network_deleted
  changed_when: true
  # Older binaries lack the command.
  failed_when:
    - fairlead_network_deleted.rc != 0
    - "'unrecognized subcommand' not in fairlead_network_deleted.stderr"
  when: fairlead_host.installed != ''

- name: Remove the rules from the kernel
  ansible.builtin.command:
    argv: "{{ ['/usr/bin/fairlead', 'agent', 'cleanup'] + (['--chain-prefix', agent_settings['chain-prefix']]
           if 'chain-prefix' in agent_settings | default({}) else []) }}"
  changed_when: true
  when: fairlead_host.installed != ''

- name: Restore the original sysctls
  ansible.builtin.command:
    argv: [sysctl, --ignore, --load, /etc/fairlead/sysctl.before]
    removes: /etc/fairlead/sysctl.before
  register: fairlead_unset
  changed_when: true
  # A container can't change what belongs to its host, and it was not changed.
  failed_when:
    - fairlead_unset.rc != 0
    - "'ermission denied' not in fairlead_unset.stderr"
    - "'Invalid argument' not in fairlead_unset.stderr"

# These files are left only where the binary is missing or has no `fairlead dns uninstall`.
- name: Look for the resolv.conf backup
  ansible.builtin.stat:
    path: /etc/fairlead/resolv.conf.before
  register: fairlead_before

- name: Restore /etc/resolv.conf
  ansible.builtin.copy:
    src: /etc/fairlead/resolv.conf.before
    dest: /etc/resolv.conf
    remote_src: true
    owner: root
    group: root
    mode: "0644"
  when: fairlead_before.stat.exists

- name: Remove the systemd-resolved drop-in
  ansible.builtin.file:
    path: /etc/systemd/resolved.conf.d/{{ item }}
    state: absent
  loop: [fairlead.conf, zzz-fairlead.conf]
  register: fairlead_unresolved

- name: Restart systemd-resolved
  ansible.builtin.systemd_service:
    name: systemd-resolved.service
    state: restarted
  when: fairlead_unresolved is changed # noqa: no-handler

- name: Purge the package
  ansible.builtin.apt:
    name: fairlead
    state: absent
    purge: true
    lock_timeout: 300

- name: Look for scheduled backups
  ansible.builtin.command:
    argv: [find, /var/lib/fairlead/backups/, -type, f]
  register: fairlead_kept
  changed_when: false
  # Only servers have the directory.
  failed_when: false
  when: fairlead_keeps_backups | default(false)

- name: Remove the data, except for the backups
  ansible.builtin.command:
    argv: [find, /var/lib/fairlead/, -mindepth, "1", -maxdepth, "1", "!", -name, backups, -print, -exec, rm, -rf, "{}", +]
  register: fairlead_data
  changed_when: fairlead_data.stdout != ''
  when: fairlead_kept.stdout | default('') != ''

# They must not pass to the next user with the same ID.
- name: Keep the backups for root, with the cluster's keys in them
  ansible.builtin.file:
    path: /var/lib/fairlead/backups
    owner: root
    group: root
    recurse: true
  when: fairlead_kept.stdout | default('') != ''

- name: Remove the data
  ansible.builtin.file:
    path: /var/lib/fairlead
    state: absent
  when: fairlead_kept.stdout | default('') == ''

- name: Find the units that drain exposed units, and their links
  ansible.builtin.find:
    paths: /etc/systemd/system
    patterns: fairlead-drain-*.service
    file_type: any
    recurse: true
  register: fairlead_drains

- name: Stop the units that drain exposed units
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    state: stopped
  loop: "{{ fairlead_drains.files | map(attribute='path') | map('basename') | unique }}"

- name: Remove the units that drain exposed units
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ fairlead_drains.files | map(attribute='path') }}"

- name: Remove the directories of those links if they are empty
  ansible.builtin.command:
    argv: [rmdir, --ignore-fail-on-non-empty, "{{ item }}"]
    removes: "{{ item }}"
  loop: "{{ fairlead_drains.files | selectattr('islnk') | map(attribute='path') | map('dirname') | select('search', '[.]wants$') }}"

- name: Remove files
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop:
    - /usr/bin/fairlead
    - /usr/bin/.fairlead.new
    - /usr/lib/systemd/system/fairlead-server.service
    - /usr/lib/systemd/system/fairlead-agent.service
    - /usr/lib/systemd/system/fairlead-dns-standby.service
    - /usr/lib/systemd/system/fairlead-drain.service
    - /usr/lib/systemd/system/fairlead-wait.service
    - /usr/lib/systemd/system/fairlead-policy.service
    - /usr/lib/systemd/system/fairlead-dns-refresh.service
    - /usr/lib/systemd/system/fairlead-dns-refresh.path
    - /usr/lib/systemd/system/fairlead-address-hook.service
    - /etc/systemd/system/fairlead-agent.service.wants/fairlead-address-hook.service
    - /usr/lib/systemd/system/fairlead-podman.socket
    - /usr/lib/systemd/system/fairlead-podman.service
    - /etc/systemd/system/fairlead-agent.service.wants
    - /etc/systemd/system/fairlead-firewall.service
    - /run/systemd/system/fairlead-server.service.d
    - /run/systemd/system/fairlead-agent.service.d
    - /run/fairlead-join
    - /usr/lib/sysusers.d/fairlead.conf
    - /usr/lib/tmpfiles.d/fairlead.conf
    - /etc/default/fairlead-server
    - /etc/default/fairlead-agent
    - /etc/default/fairlead-address-hook
    - /etc/modules-load.d/fairlead.conf
    - /etc/sysctl.d/90-fairlead.conf
    - /etc/fairlead
    - "{{ fairlead_staging }}"
  register: fairlead_files

- name: Look for root's cache
  ansible.builtin.stat:
    path: /root/.cache/fairlead
  register: fairlead_root_cache

- name: Find the members that root's commands have cached
  ansible.builtin.find:
    paths: /root/.cache/fairlead
    patterns: "*.fairlead-members"
  register: fairlead_cached
  when: fairlead_root_cache.stat.exists

- name: Remove the cached members
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: "{{ fairlead_cached.files | default([]) | map(attribute='path') }}"

- name: Remove the cache's directories if they are empty
  ansible.builtin.command:
    argv: [rmdir, --ignore-fail-on-non-empty, /root/.cache/fairlead, /root/.cache]
    removes: /root/.cache/fairlead
  when: fairlead_cached.matched | default(0) > 0

- name: Remove the users
  ansible.builtin.user:
    name: "{{ item }}"
    state: absent
  loop: [fairlead, fairlead-agent]

- name: Remove the groups
  ansible.builtin.group:
    name: "{{ item }}"
    state: absent
  loop: [fairlead, fairlead-agent]

- name: Remove empty directories created during installation
  ansible.builtin.command:
    argv: [rmdir, --ignore-fail-on-non-empty, /etc/systemd/resolved.conf.d]
    removes: /etc/systemd/resolved.conf.d
  when: fairlead_unresolved is changed # noqa: no-handler

- name: Reload systemd
  ansible.builtin.systemd_service:
    daemon_reload: true
  when: fairlead_files is changed # noqa: no-handler

# A server that was removed from its cluster exits with an error, and systemd would report the host as degraded.
- name: Clear the failed state of the removed units
  ansible.builtin.command: # noqa: command-instead-of-module
    argv: [systemctl, reset-failed, "fairlead-*"]
  changed_when: false
