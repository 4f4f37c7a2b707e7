---
# A server asks itself first; the others start at different ones.
dns_client_turn: "{{ (inventory_hostname | hash('sha1'))[:6] | int(base=16) % fairlead_server_addresses | length }}"
dns_client_turned: "{{ fairlead_server_addresses[dns_client_turn | int :] + fairlead_server_addresses[: dns_client_turn | int] }}"
dns_client_own: "{{ [fairlead_addresses[inventory_hostname]] if inventory_hostname in fairlead_server_names else [] }}"
dns_client_servers: "{{ dns_client_own + (dns_client_turned | reject('in', dns_client_own) | list) }}"
dns_client_install: >-
  {{ ['install', '--mode', dns_client_mode | replace('_', '-'), '--server', dns_client_servers | join(','),
      '--cluster-domain', dns_client_domain, '--namespace', dns_client_namespace]
     + (['--allow-other-upstreams'] if dns_client_allow_other_upstreams | bool else [])
     + (['--ndots', dns_client_ndots | string] if dns_client_ndots | string != '' else []) }}
dns_client_command: >-
  {{ ['/usr/bin/fairlead', 'dns'] + (dns_client_install if dns_client_state == 'present' else ['uninstall'])
     + (['--dry-run'] if ansible_check_mode else []) }}
