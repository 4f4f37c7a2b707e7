"""Importing this package registers every scenario."""

from deploy.test.dns.scenarios import (  # noqa: F401
    bootstrap,
    clients,
    containers,
    differential,
    forwarding,
    other_programs,
    outages,
    resolved,
    semantics,
    set_up,
)
