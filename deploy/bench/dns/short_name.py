"""What a short name of the host's own domain costs glibc, with and without the set-up of `fairlead dns install`."""

import os
import statistics
import sys

from deploy.bench.dns.dataset import OUTSIDE_ADDRESS, OUTSIDE_ZONE, ZONE
from deploy.bench.dns.measure import Resolver
from deploy.bench.dns.pinned_lab import pin
from deploy.bench.lib.lab import output_of
from deploy.harness.namespaces import WORK
from deploy.harness.process import started_processes

TARGET_MICROSECONDS = 1000
LOOKUPS = 100
# With the first pause, each look-up has its reads of the zone at once. Without one, the reads are paced.
PAUSES = {"one every 20 ms": 0.02, "back to back": 0}
CLIENT = """
import socket, statistics, sys, time
durations = []
for _ in range(int(sys.argv[1])):
    time.sleep(float(sys.argv[2]))
    started = time.perf_counter()
    found = socket.getaddrinfo("db", None, type=socket.SOCK_STREAM)
    durations.append(time.perf_counter() - started)
    assert [entry[4][0] for entry in found] == sys.argv[3:], found
print(1e6 * statistics.median(durations))
"""


def microseconds(client: Resolver, resolv_conf: str, pause: float) -> float:
    path = WORK / "resolv.conf"
    path.write_text(resolv_conf)
    private = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/resolv.conf; exec "$@"', str(path)]
    program = [sys.executable, "-c", CLIENT, str(LOOKUPS), str(pause), OUTSIDE_ADDRESS]
    return float(output_of(*client.host.command(*private, *program)))


def compare(agent: Resolver, upstream: Resolver, rounds: int) -> list[str]:
    """Returns the lines of the result."""
    for process in started_processes():
        pin(process, os.sched_getaffinity(0))
    before = f"nameserver {upstream.address}\nsearch {OUTSIDE_ZONE}\n"
    after = f"nameserver {agent.address}\nsearch default.svc.{ZONE} svc.{ZONE} {ZONE} {OUTSIDE_ZONE}\n"
    lines = []
    for title, pause in PAUSES.items():
        pairs = [[microseconds(agent, text, pause) for text in (before, after)] for _ in range(rounds)]
        plain, installed = (statistics.median(column) for column in zip(*pairs, strict=True))
        added = statistics.median(second - first for first, second in pairs)
        verdict = "met" if added <= TARGET_MICROSECONDS else "MISSED"
        lines.append(
            f"A short outside name, {title}: {installed:,.0f} µs, and {plain:,.0f} without the set-up;"
            f" {added:,.0f} more, <= {TARGET_MICROSECONDS:,} {verdict}"
        )
    return lines
