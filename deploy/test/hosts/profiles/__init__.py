"""Importing this package registers every profile."""

from profiles import containers, firewalls, networks, overlaps, packets, tools

__all__ = ["containers", "firewalls", "networks", "overlaps", "packets", "tools"]
