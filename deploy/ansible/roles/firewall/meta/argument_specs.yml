---
argument_specs:
  main:
    short_description: Guards the ports of Fairlead
    options:
      firewall_mode:
        type: str
        description: guard keeps a table of nftables that says nothing of other ports; none removes it.
        default: guard
        choices: [guard, none]
      firewall_clients:
        type: list
        elements: str
        description: Ranges that may use the API and DNS, beside the cluster's hosts; empty for everybody.
        default: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10, "fc00::/7"]
      firewall_monitors:
        type: list
        elements: str
        description: Ranges that may read metrics, beside the cluster's hosts.
        default: []
