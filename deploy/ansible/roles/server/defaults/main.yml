---
# Addresses that Services get. Never changed after the founding.
server_service_cidr: >-
  {{ server_existing.service_cidr | default('')
     or ('10.96.0.0/12' if fairlead_server_addresses | reject('search', ':') | list else 'fd00:96::/112') }}
server_cluster_domain: "{{ server_existing.cluster_domain | default('') or 'cluster.local' }}"
# Names beside its own and its address for the server's certificate.
server_tls_names: []
# Backups by the clock, on every server; empty: none.
server_backup_dir: /var/lib/fairlead/backups
server_backup_every: 1h
server_backup_keep: 24
# DNS upstreams, each [ZONE=]IP[:PORT], or [none]. Empty uses the host's original name servers.
server_dns_upstream: []
# Additional CIDRs that may resolve names outside the cluster.
server_dns_allow_recursion: []
# The --dns-* flags of these names. Empty keeps the flag's default.
server_dns_consistency: ""
server_dns_stale: ""
server_dns_max_stale: ""
server_dns_ttl: ""
# The receiver of notifications: url or program, and optionally format and delay. Empty leaves each server's as it is.
server_notify: {}
# Further settings, named as the flags of `fairlead server --help`.
server_settings: {}
# Seconds that a server has until it answers, and to catch up with the others.
server_patience: 180
