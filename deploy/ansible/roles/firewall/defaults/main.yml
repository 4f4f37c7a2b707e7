---
# guard: a table of nftables of its own, which lets nobody but those below to Fairlead's ports and says nothing of other ports; none.
firewall_mode: guard
# Who may use the API, Kubernetes' API and DNS of the servers, beside the cluster's hosts; IPv4 and IPv6 ranges. The default has
# the ranges that the Internet does not route. Empty: everybody (certificates are asked for).
firewall_clients: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10, "fc00::/7"]
# Who may read metrics, beside the cluster's hosts.
firewall_monitors: []
