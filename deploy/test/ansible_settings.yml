---
# Run by ansible_settings.sh. `prefix` is the inventory's addresses without the last digit.
- name: Check the addresses in the rendered settings
  hosts: n2
  connection: local
  gather_facts: false
  vars_files:
    - ../ansible/roles/fairlead/defaults/main.yml
    - ../ansible/roles/fairlead/vars/main.yml
    - ../ansible/roles/server/defaults/main.yml
    - ../ansible/roles/server/vars/main.yml
    - ../ansible/roles/agent/defaults/main.yml
    - ../ansible/roles/agent/vars/main.yml
    - ../ansible/roles/dns_client/defaults/main.yml
    - ../ansible/roles/dns_client/vars/main.yml
    - ../ansible/roles/firewall/defaults/main.yml
    - ../ansible/roles/firewall/vars/main.yml
  vars:
    ipv6: "{{ ':' in prefix }}"
    first: "{{ '[2001:db8::1]' if ipv6 else '192.0.2.1' }}"
    second: "{{ '[2001:db8::2]' if ipv6 else '192.0.2.2' }}"
    roles_dir: "{{ playbook_dir }}/../ansible/roles"
    server_toml: "{{ lookup('template', roles_dir ~ '/server/templates/server.toml.j2').splitlines() }}"
    agent_toml: "{{ lookup('template', roles_dir ~ '/agent/templates/agent.toml.j2').splitlines() }}"
    empty_server: {data: false, founders: "", join: "", certificates: false}
  tasks:
    - name: Start with empty hosts
      ansible.builtin.set_fact:
        fairlead_host: {server: "{{ empty_server }}", founding: {founders: ""}}
      delegate_to: "{{ item }}"
      delegate_facts: true
      loop: [n1, n2]

    - name: Check a new cluster
      ansible.builtin.assert:
        that:
          - ('initial-cluster = "n1=%s:7401,n2=%s:7401"' % (first, second)) in server_toml
          - ('listen-dns = "%s:53"' % second) in server_toml
          - ('service-cidr = "%s"' % ('fd00:96::/112' if ipv6 else '10.96.0.0/12')) in server_toml
          - server_toml | select('match', 'listen-(grpc|peer|https|metrics) = "[[]::]:') | list | length == (4 if ipv6 else 0)
          - ('server = ["%s:7400", "%s:7400"]' % (first, second)) in agent_toml
          - ('node-ip = "%s2"' % prefix) in agent_toml
          - fairlead_cli[-1] == '%s:7400,%s:7400' % (first, second)
          - fairlead_cli_here[-1] == second ~ ':7400'
          - ('install --mode auto --server %s2,%s1 ' % (prefix, prefix)) in dns_client_command | join(' ')
          - ('%s saddr { %s1, %s2 }' % ('ip6' if ipv6 else 'ip', prefix, prefix))
            in lookup('template', roles_dir ~ '/firewall/templates/firewall.nft.j2')

    - name: Check that no DNS setting is written by default
      ansible.builtin.assert:
        that: (server_toml + agent_toml) | select('match', 'dns-') | list == []

    - name: Set the DNS variables
      ansible.builtin.set_fact:
        server_dns_upstream: ["{{ prefix }}53", "corp.example={{ prefix }}54"]
        server_dns_ttl: 0
        agent_dns_consistency: local
        agent_listen_dns: false
        dns_client_mode: resolv_conf
        dns_client_ndots: 0

    - name: Check the DNS settings
      ansible.builtin.assert:
        that:
          - ('dns-upstream = ["%s53", "corp.example=%s54"]' % (prefix, prefix)) in server_toml
          - ('dns-ttl = 0') in server_toml
          - ('dns-consistency = "local"') in agent_toml
          - ('listen-dns = "off"') in agent_toml
          - dns_client_command[3:5] == ['--mode', 'resolv-conf']
          - dns_client_command[-2:] == ['--ndots', '0']

    - name: Give the first server data
      ansible.builtin.set_fact:
        fairlead_host: {server: {data: true}, founding: {founders: ""}}
      delegate_to: n1
      delegate_facts: true

    - name: Check a server that joins
      ansible.builtin.assert:
        that:
          - ('join = "%s:7400"' % first) in server_toml
          - ('advertise-peer = "%s:7401"' % second) in server_toml
