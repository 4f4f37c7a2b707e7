"""Importing this package registers every profile."""

from profiles import containers, firewalls, links, networks, overlaps, packets, tools

__all__ = ["containers", "firewalls", "links", "networks", "overlaps", "packets", "tools"]
