"""Importing this package registers every scenario."""

from . import addresses, endpoints, false_alarms, routed, systemd  # noqa: F401
