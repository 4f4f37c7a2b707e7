---
argument_specs:
  main:
    short_description: Names of services, resolved by the host
    options:
      dns_client_mode:
        type: str
        description: Who resolves names; auto is systemd-resolved where /etc/resolv.conf leads to it, else that file.
        default: auto
        choices: [auto, resolved, resolv_conf, none]
      dns_client_state:
        type: str
        description: Whether to configure the host's resolver, or to restore its previous configuration.
        default: present
        choices: [present, absent]
      dns_client_namespace:
        type: str
        description: The namespace in which short names resolve.
        default: default
      dns_client_ndots:
        type: raw
        description: The ndots option of /etc/resolv.conf, from 0 to 15. Empty keeps the host's.
        default: ""
      dns_client_allow_other_upstreams:
        type: bool
        description: Whether to list servers whose upstreams are not the host's name servers.
        default: false
      dns_client_domain:
        type: str
        description: Zone of the cluster; by default the servers'.
      dns_client_probe:
        type: str
        description: A name that has to resolve in the end; empty tries none.
