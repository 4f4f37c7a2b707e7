---
argument_specs:
  main:
    short_description: A Fairlead agent, joined to the cluster
    options:
      agent_mode:
        type: str
        description: How it programs the kernel.
        default: auto
        choices: [auto, nftables, iptables, ipvs]
      agent_cluster_cidr:
        type: str
        description: Addresses of all pods; empty where pods have their host's.
        default: ""
      agent_pod_cidr:
        type: str
        description: Addresses of this node's pods.
        default: ""
      agent_labels:
        type: dict
        description: Labels of the node.
        default: {}
      agent_renew_seconds:
        type: int
        description: Seconds between two signs of life.
        default: 10
      agent_grace_seconds:
        type: int
        description: Seconds without one until the node counts as dead.
        default: 50
      agent_listen_metrics:
        type: str
        description: Address and port of its metrics; empty for none.
        default: 127.0.0.1:7491
      agent_listen_dns:
        type: str
        description: Node-local DNS, as auto, off or IP:PORT. Empty means auto.
        default: ""
      agent_dns_upstream:
        type: list
        elements: str
        description: DNS upstreams, each C([ZONE=]IP[:PORT]), or C(none). Empty uses the host's original name servers.
        default: []
      agent_dns_allow_recursion:
        type: list
        elements: str
        description: Additional CIDRs that may resolve names outside the cluster.
        default: []
      agent_dns_consistency:
        type: str
        description: Whether DNS answers wait for a read barrier. Empty keeps the default.
        default: ""
        choices: ["", linearizable, local]
      agent_dns_stale:
        type: str
        description: How DNS answers when it cannot confirm its state. Empty keeps the default.
        default: ""
        choices: ["", serve-stale, strict]
      agent_dns_max_stale:
        type: str
        description: How long stale DNS answers are served, such as 1h. Empty keeps the default.
        default: ""
      agent_dns_ttl:
        type: raw
        description: TTL of DNS records in seconds. Empty keeps the default.
        default: ""
      agent_settings:
        type: dict
        description: Further settings, named as the flags of C(fairlead agent --help).
        default: {}
      agent_patience:
        type: int
        description: Seconds that an agent has to join.
        default: 120
