"""Importing this package registers every scenario."""

from . import election, helm, prune, service_proxies, traefik  # noqa: F401
