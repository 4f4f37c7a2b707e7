"""Importing this package registers every scenario."""

from . import clients, containers, forwarding, outages, resolved  # noqa: F401
