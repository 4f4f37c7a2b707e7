"""Importing this package registers every profile."""

from profiles import containers, firewalls, links, networks, one_way_flows, overlaps, packets, pod_network, tools

__all__ = [
    "containers",
    "firewalls",
    "links",
    "networks",
    "one_way_flows",
    "overlaps",
    "packets",
    "pod_network",
    "tools",
]
