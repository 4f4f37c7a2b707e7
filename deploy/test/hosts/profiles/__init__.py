"""Importing this package registers every profile."""

from deploy.test.hosts.profiles import (  # noqa: F401
    clients,
    conntrack_table,
    containers,
    counters,
    firewalls,
    links,
    networks,
    one_way_flows,
    overlaps,
    packets,
    pod_engines,
    pod_hosts,
    pod_lifecycle,
    pod_network,
    policy_bugs,
    policy_closed,
    policy_matrix,
    policy_operations,
    tools,
    user_namespace,
)
