---
argument_specs:
  main:
    short_description: A Fairlead server, founding a cluster or joining one
    options:
      server_service_cidr:
        type: str
        description:
          - Addresses that Services get, or two ranges of different families joined by a comma; never changed after the founding.
          - The default is the existing servers' value. Without one it is 10.96.0.0/12, or fd00:96::/112 if all servers have IPv6 addresses.
      server_cluster_domain:
        type: str
        description: Zone that DNS answers for. The default is the existing servers' value, or cluster.local.
      server_tls_names:
        type: list
        elements: str
        description: Names for the server's certificate, beside its own and its address.
        default: []
      server_backup_dir:
        type: str
        description: Folder of backups by the clock; empty for none.
        default: /var/lib/fairlead/backups
      server_backup_every:
        type: str
        description: Time between two of them.
        default: 1h
      server_backup_keep:
        type: int
        description: How many are kept.
        default: 24
      server_dns_upstream:
        type: list
        elements: str
        description: DNS upstreams, each C([ZONE=]IP[:PORT]), or C(none). Empty uses the host's original name servers.
        default: []
      server_dns_allow_recursion:
        type: list
        elements: str
        description: Additional CIDRs that may resolve names outside the cluster.
        default: []
      server_dns_consistency:
        type: str
        description: Whether DNS answers wait for a read barrier. Empty keeps the default.
        default: ""
        choices: ["", linearizable, local]
      server_dns_stale:
        type: str
        description: How DNS answers when it cannot confirm its state. Empty keeps the default.
        default: ""
        choices: ["", serve-stale, strict]
      server_dns_max_stale:
        type: str
        description: How long stale DNS answers are served, such as 1h. Empty keeps the default.
        default: ""
      server_dns_ttl:
        type: raw
        description: TTL of DNS records in seconds. Empty keeps the default.
        default: ""
      server_notify:
        type: dict
        description: >-
          The receiver of notifications, with the keys C(url) or C(program), and optionally C(format) and C(delay).
          Empty leaves each server's as it is.
        default: {}
      server_settings:
        type: dict
        description: Further settings, named as the flags of C(fairlead server --help).
        default: {}
      server_patience:
        type: int
        description: Seconds that a server has until it answers, and to catch up with the others.
        default: 180
