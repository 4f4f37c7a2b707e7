"""Importing this package registers every scenario."""

from deploy.test.dns.scenarios import (  # noqa: F401
    bootstrap,
    clients,
    containers,
    differential,
    forwarding,
    host_name,
    network_manager,
    other_programs,
    outages,
    resolved,
    semantics,
    set_up,
)
