---
fairlead_staging: /var/cache/fairlead
fairlead_staged: "{{ fairlead_staging ~ '/fairlead' ~ ('.deb' if fairlead_file.endswith('.deb') else '') }}"
fairlead_admin: /etc/fairlead/admin.yaml
fairlead_server_admin: /var/lib/fairlead/server/admin.yaml
fairlead_server_names: "{{ groups['servers'] | default([]) | reject('equalto', fairlead_without) | list }}"
fairlead_agent_names: "{{ groups['agents'] | default([]) | reject('equalto', fairlead_without) | list }}"
# By name: what hosts say of themselves, else Ansible's own address of them.
fairlead_addresses: >-
  {%- set found = {} -%}
  {%- for name in groups['all'] -%}
  {%- set host = hostvars[name] -%}
  {%- set _ = found.update({name: host.fairlead_address | default(host.ansible_host | default(name))}) -%}
  {%- endfor -%}
  {{ found }}
# The same addresses for use before a port: IPv6 in brackets.
fairlead_url_hosts: >-
  {%- set found = {} -%}
  {%- for name, address in fairlead_addresses.items() -%}
  {%- set _ = found.update({name: '[' ~ address ~ ']' if ':' in address else address}) -%}
  {%- endfor -%}
  {{ found }}
fairlead_server_url_hosts: "{{ fairlead_server_names | map('extract', fairlead_url_hosts) | list }}"
fairlead_server_addresses: "{{ fairlead_server_names | map('extract', fairlead_addresses) | list }}"
fairlead_servers: "{{ fairlead_server_url_hosts | map('regex_replace', '$', ':7400') | join(',') }}"
# The command line as the administrator, on a server: towards all of them, and towards this one alone.
fairlead_cli: [/usr/bin/fairlead, --config, "{{ fairlead_admin }}", --server, "{{ fairlead_servers }}"]
fairlead_cli_here: [/usr/bin/fairlead, --config, "{{ fairlead_admin }}", --server, "{{ fairlead_url_hosts[inventory_hostname] }}:7400"]
# One broken application must not stop an upgrade. Older releases ignore the variable, but would refuse the flag.
fairlead_check_environment: {FAIRLEAD_TOLERATE_SERVICE_FAULTS: "1"}
# Servers that have a cluster's data.
fairlead_members_here: >-
  {%- set found = [] -%}
  {%- for name in fairlead_server_names if hostvars[name].fairlead_host is defined and hostvars[name].fairlead_host.server.data -%}
  {%- set _ = found.append(name) -%}
  {%- endfor -%}
  {{ found }}
# Who speaks with the cluster for others.
fairlead_speaker: "{{ fairlead_members_here | first | default(fairlead_server_names | first) }}"
