"""Importing this package registers every scenario."""

from . import bootstrap, clients, containers, differential, forwarding, outages, resolved, semantics, set_up  # noqa: F401
