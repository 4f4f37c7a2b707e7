---
# Of a package that is upgraded, the installer restarts what runs.
- name: Install the package
  ansible.builtin.apt:
    deb: "{{ fairlead_staged }}"
    allow_downgrade: "{{ fairlead_downgrade }}"
    install_recommends: false
    dpkg_options: force-confdef,force-confold
    lock_timeout: 300
  environment: "{{ {'FAIRLEAD_DOWNGRADE': 'yes'} if fairlead_downgrade else {} }}"
  when:
    - fairlead_staged.endswith('.deb')
    - fairlead_host.differs

- name: Install Fairlead
  when: not fairlead_staged.endswith('.deb')
  block:
    # The copy module keeps its file open for writing until it exits. A unit or script that ran the binary meanwhile would
    # fail with "Text file busy", so the file gets its real name afterwards.
    - name: Copy the binary
      ansible.builtin.copy:
        src: "{{ fairlead_staged }}"
        dest: /usr/bin/.fairlead.new
        remote_src: true
        owner: root
        group: root
        mode: "0755"
      when: fairlead_host.differs

    - name: Install the binary
      ansible.builtin.command:
        argv: [mv, /usr/bin/.fairlead.new, /usr/bin/fairlead]
      changed_when: true
      when: fairlead_host.differs

    - name: Install the systemd units, sysusers and tmpfiles configuration
      ansible.builtin.copy:
        src: "{{ item.src }}"
        dest: "{{ item.dest }}"
        owner: root
        group: root
        mode: "0644"
      loop:
        - {src: fairlead.sysusers, dest: /usr/lib/sysusers.d/fairlead.conf}
        - {src: fairlead.tmpfiles, dest: /usr/lib/tmpfiles.d/fairlead.conf}
        - {src: fairlead-server.service, dest: /usr/lib/systemd/system/fairlead-server.service}
        - {src: fairlead-agent.service, dest: /usr/lib/systemd/system/fairlead-agent.service}
        - {src: fairlead-dns-standby.service, dest: /usr/lib/systemd/system/fairlead-dns-standby.service}
        - {src: fairlead-drain.service, dest: /usr/lib/systemd/system/fairlead-drain.service}
        - {src: fairlead-wait.service, dest: /usr/lib/systemd/system/fairlead-wait.service}
        - {src: fairlead-policy.service, dest: /usr/lib/systemd/system/fairlead-policy.service}
        - {src: fairlead-dns-refresh.service, dest: /usr/lib/systemd/system/fairlead-dns-refresh.service}
        - {src: fairlead-dns-refresh.path, dest: /usr/lib/systemd/system/fairlead-dns-refresh.path}
        - {src: fairlead-address-hook.service, dest: /usr/lib/systemd/system/fairlead-address-hook.service}
        - {src: fairlead-podman.socket, dest: /usr/lib/systemd/system/fairlead-podman.socket}
        - {src: fairlead-podman.service, dest: /usr/lib/systemd/system/fairlead-podman.service}
      loop_control:
        label: "{{ item.dest }}"

    - name: Find the files with which `fairlead init` or `join` would override these
      ansible.builtin.find:
        paths: [/etc/systemd/system, /etc/sysusers.d, /etc/tmpfiles.d]
        patterns: fairlead*
        contains: "# Written by fairlead init or join"
      register: fairlead_overrides

    - name: Remove them
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop: "{{ fairlead_overrides.files | map(attribute='path') }}"

    - name: Create the system users
      ansible.builtin.command:
        argv: [systemd-sysusers, fairlead.conf]
      changed_when: not fairlead_host.users

    - name: Create the directories
      ansible.builtin.command:
        argv: [systemd-tmpfiles, --create, fairlead.conf]
      changed_when: false

- name: Reload systemd
  ansible.builtin.systemd_service:
    daemon_reload: true
