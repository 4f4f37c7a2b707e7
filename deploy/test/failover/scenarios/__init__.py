"""Importing this package registers every scenario."""

from deploy.test.failover.scenarios import (  # noqa: F401
    addresses,
    alerts,
    conflicts,
    endpoints,
    false_alarms,
    handoff,
    harmless_probes,
    health,
    last_resorts,
    pairs,
    priorities,
    random_faults,
    retries,
    routed,
    sessions,
    systemd,
    systemd_exec,
    systemd_hook,
    systemd_policy,
    takeover,
)
