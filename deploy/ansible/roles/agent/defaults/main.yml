---
# How it programs the kernel: auto, nftables, iptables, ipvs.
agent_mode: auto
# Addresses of all pods, and of this node's. Empty: pods have their host's address.
agent_cluster_cidr: ""
agent_pod_cidr: ""
# Labels of the node.
agent_labels: {}
# Seconds between two signs of life, and without one until the node counts as dead.
agent_renew_seconds: 10
agent_grace_seconds: 50
# Address and port of its metrics; empty: none.
agent_listen_metrics: 127.0.0.1:7491
# Node-local DNS: auto, "off" or IP:PORT. Empty means auto.
agent_listen_dns: ""
# DNS upstreams, each [ZONE=]IP[:PORT], or [none]. Empty uses the host's original name servers.
agent_dns_upstream: []
# Additional CIDRs that may resolve names outside the cluster.
agent_dns_allow_recursion: []
# The --dns-* flags of these names. Empty keeps the flag's default.
agent_dns_consistency: ""
agent_dns_stale: ""
agent_dns_max_stale: ""
agent_dns_ttl: ""
# Further settings, named as the flags of `fairlead agent --help`.
agent_settings: {}
# Seconds that an agent has to join.
agent_patience: 120
