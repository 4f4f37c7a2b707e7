"""What it costs when a tenth of the hosts lose their link, while agents and servers compete for the CPUs."""

import math
import random
import socket
import time
from ipaddress import IPv4Address

from deploy.bench.control_plane.objects import TARGET_PORT
from deploy.bench.control_plane.real_node_rows import Fleet
from deploy.bench.control_plane.stack import Bench
from deploy.bench.lib import usage
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.harness.network import Host
from deploy.harness.process import started_processes
from deploy.harness.system import Failure

# An agent surveys ten hosts a second, and must have heard a host before it can miss it.
SETTLE_SECONDS = 8
SAMPLE_SECONDS = 2
# Starting all agents at once is an overload of its own, which the row real-nodes-equal measures.
JOIN_AT_ONCE = 50
# The cluster is idle again when it uses at most this many times the CPU time that it used before the first fault.
IDLE_FACTOR = 1.3
TRACKED_FLOWS = 200_000
# All namespaces share the buckets of one conntrack table, so the agents of a larger fleet would all walk those flows.
CONNTRACK_NODES = 20


def load() -> float:
    """Returns the cores that all processes use together."""
    return usage.idle_cpu({"all": started_processes()}, SAMPLE_SECONDS)["all"] / 1e6


def agent_millis(fleet: Fleet, hosts: list[Host]) -> float:
    return 1000 * sum(usage.cpu_seconds_with_children(fleet.agents[host]) for host in hosts) / len(hosts)


def start(bench: Bench, count: int) -> Fleet:
    fleet = Fleet(bench, count)
    fleet.join(at_once=JOIN_AT_ONCE)
    fleet.burst()
    time.sleep(SETTLE_SECONDS)
    return fleet


def lose(fleet: Fleet, dead: list[Host]) -> float:
    """Returns the seconds until the endpoints were right, once every survivor has programmed them."""
    survivors = [host for host in fleet.hosts if host not in dead]
    fleet.lab.switch.set_links(dead, up=False)
    took = fleet.seconds_until("only the dead hosts' endpoints have left", lambda: fleet.has_endpoints(survivors))
    fleet.cluster.cli("wait", "service/all", "--for=programmed", "--timeout=3m")
    return took


def restore(fleet: Fleet, dead: list[Host]) -> float:
    fleet.lab.switch.set_links(dead, up=True)
    return fleet.seconds_until("all endpoints return", lambda: fleet.has_endpoints(fleet.hosts))


def lose_a_tenth(bench: Bench, figures: Figures, count: int, trials: int) -> None:
    bench.announce(f"{count} real agents lose a tenth, {trials} times")
    fleet = start(bench, count)
    idle_limit = IDLE_FACTOR * load()
    event = f"{count} real agents at equal priority lose a tenth"
    tenth = math.ceil(count / 10)
    for trial in range(trials):
        # Every other trial loses hosts with adjacent names, as a rack has.
        first = trial * tenth % (count - tenth)
        dead = fleet.hosts[first : first + tenth] if trial % 2 else random.Random(trial).sample(fleet.hosts, tenth)
        survivors = [host for host in fleet.hosts if host not in dead]
        ready_since = fleet.ready_since()
        with bench.profile(f"overload-{trial}", started_processes()):
            before = agent_millis(fleet, survivors)
            took = lose(fleet, dead)
            used = agent_millis(fleet, survivors) - before
        restored_at = time.monotonic()
        returned = restore(fleet, dead)
        quiet = fleet.seconds_until("the cluster is idle", lambda: load() <= idle_limit, restored_at)
        fleet.check_survivors(ready_since, "after other hosts lost their link", dead)
        values = {
            Figure(event, "endpoints correct after (s)", at_most=2): took,
            Figure(event, "CPU time per agent (ms)", 0, at_most=40): used,
            Figure(event, "the links return: endpoints correct after (s)"): returned,
            Figure(event, "the links return: idle after (s)", 0): quiet,
        }
        bench.announce(", ".join(f"{value:.2f}" for value in values.values()))
        for figure, value in values.items():
            figures.add(figure, {FAIRLEAD: value})
    fleet.close()


def fill_conntrack(host: Host) -> None:
    host.set_sysctls({"netfilter/nf_conntrack_udp_timeout": 600})
    with host.socket(4, socket.SOCK_DGRAM) as sender:
        for number in range(TRACKED_FLOWS):
            sender.sendto(b"", (str(IPv4Address("127.1.0.0") + number), 9))
    if int(host.sysctl("netfilter/nf_conntrack_count")) < TRACKED_FLOWS:
        raise Failure(f"conntrack has no room for {TRACKED_FLOWS:,} flows; raise net.netfilter.nf_conntrack_max")


def full_conntrack(bench: Bench, figures: Figures) -> None:
    bench.announce(f"a node with {TRACKED_FLOWS:,} tracked flows")
    fleet = start(bench, CONNTRACK_NODES)
    busy, dead = fleet.hosts[0], fleet.hosts[5::10]
    fill_conntrack(busy)
    # The flows to a UDP endpoint that has left must be deleted, which takes a walk of the table.
    for protocol in ("TCP", "UDP"):
        spec = {"selector": {"app": "web"}, "ports": [{"port": 53, "targetPort": TARGET_PORT, "protocol": protocol}]}
        fleet.cluster.apply([{"apiVersion": "v1", "kind": "Service", "metadata": {"name": "extra"}, "spec": spec}])
        event = f"a node with {TRACKED_FLOWS:,} tracked flows loses {protocol} endpoints"
        for _ in range(bench.rounds):
            time.sleep(SETTLE_SECONDS)
            before = agent_millis(fleet, [busy])
            figures.add(Figure(event, "endpoints correct after (s)"), {FAIRLEAD: lose(fleet, dead)})
            # Walks are throttled, and follow the change of the rules.
            time.sleep(SETTLE_SECONDS)
            used = agent_millis(fleet, [busy]) - before
            figures.add(Figure(event, f"its agent's CPU time until {SETTLE_SECONDS} s later (ms)", 0), {FAIRLEAD: used})
            restore(fleet, dead)
    fleet.close()
