"""Importing this package registers every scenario."""

from . import addresses, conflicts, endpoints, false_alarms, health, random_faults, routed, systemd, takeover  # noqa: F401
