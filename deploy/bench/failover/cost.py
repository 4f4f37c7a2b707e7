"""What failover costs while nothing fails: probe traffic, connection set-up and idle CPU time."""

import contextlib
import itertools
import json
import os
import resource
import socket
import statistics
import struct
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from deploy.bench.failover.testbed import Testbed, service
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.bench.lib.usage import cpu_seconds_with_children, idle_cpu
from deploy.harness.network import Host
from deploy.harness.process import started_processes, wait_until
from deploy.harness.system import Failure

SAMPLE_SECONDS = 5
# Long enough to include the agent's periodic checks of its rules.
IDLE_SECONDS = 30
# With up to 20,000 Services, the target ports stay below the NodePorts and the ephemeral ports.
FIRST_TARGET_PORT = 10_000
# Connections go to one Service, or to this many in turn, so that no endpoint has answered a moment ago.
SPREAD_SERVICES = 1_000
# This many of the Services have a NodePort, which other nodes probe.
NODE_PORT_SERVICES = 100
BURSTS, BURST_CONNECTIONS = 60, 250
# The egress hook also sees the packets of raw and packet sockets, which no counter of the IP stack does.
COUNT_PROBES = """
table netdev bench {
    counter probes {}
    chain egress {
        type filter hook egress device eth0 priority 0
        icmp type echo-request counter name probes
        icmpv6 type { echo-request, nd-neighbor-solicit } counter name probes
        arp operation request counter name probes
        tcp flags & (syn | ack) == syn counter name probes
    }
}
"""
# Listens on a range of ports. One process may not have enough descriptors for all three hosts.
LISTEN = """
import signal, socket, sys
listeners = [socket.create_server(("", port)) for port in range(*map(int, sys.argv[1:]))]
signal.pause()
"""

# A ClusterIP, and the listeners of its endpoints.
Destination = tuple[str, list[socket.socket]]


def probes_sent(host: Host) -> int:
    """Returns the number of echo requests, neighbour requests and SYNs that the host has sent."""
    listing = json.loads(host.run("nft", "--json", "list counter netdev bench probes").stdout)
    return int(listing["nftables"][-1]["counter"]["packets"])


def busiest_prober(testbed: Testbed) -> float:
    """Returns the highest rate of probes of any node."""
    started = {}
    for host in testbed.agents:
        host.run("nft", "-f", "-", stdin=COUNT_PROBES)
        started[host] = time.monotonic()
    time.sleep(SAMPLE_SECONDS)
    rate = max(probes_sent(host) / (time.monotonic() - since) for host, since in started.items())
    for host in testbed.agents:
        host.run("nft", "delete table netdev bench")
    return rate


def add_nodes(
    testbed: Testbed, prefix: str, count: int, workloads: Path | None = None, niceness: int = 0
) -> list[Host]:
    hosts = [testbed.lab.add_host(f"{prefix}-{number:03}") for number in range(count)]
    for host in hosts:
        testbed.start_agent(host, workloads, niceness)
    for host in hosts:
        wait_until(partial(testbed.cluster.cli, "wait", f"node/{host.name}", "--for=condition=Ready"))
    return hosts


def remove_node(testbed: Testbed, host: Host) -> None:
    """Leaves the node's rules in place."""
    testbed.lab.stop(testbed.agents.pop(host))
    testbed.cluster.cli("delete", "node", host.name)


def probe_traffic(testbed: Testbed, figures: Figures, nodes: int, rounds: int) -> None:
    small = [busiest_prober(testbed) for _ in range(rounds)]
    added = add_nodes(testbed, "extra", nodes - len(testbed.hosts))
    # The agents need a moment to settle on their neighbours.
    time.sleep(3)
    # The margin is for the phase of the probes in a sample.
    figure = Figure(f"probe traffic with {nodes} nodes", "probes per second and node", 1, ratio_at_most=1.1)
    for rate in small:
        figures.add(figure, {FAIRLEAD: busiest_prober(testbed), "3 nodes": rate})
    for host in added:
        remove_node(testbed, host)


def connect_microseconds(client: Host, destinations: Iterator[Destination]) -> float:
    """Returns the median duration of connect(), which includes the kernel's work on both hosts."""
    durations = []
    with client.entered():
        for address, listeners in itertools.islice(destinations, BURST_CONNECTIONS):
            with socket.socket() as connection:
                # Closing with a reset leaves nothing in TIME_WAIT.
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                started = time.perf_counter()
                if error := connection.connect_ex((address, 80)):
                    raise Failure(f"cannot connect from {client.name}: {os.strerror(error)}")
                durations.append(time.perf_counter() - started)
                for listener in listeners:
                    with contextlib.suppress(BlockingIOError):
                        listener.accept()[0].close()
    return 1e6 * statistics.median(durations)


def listen_for(testbed: Testbed, count: int) -> list[Destination]:
    """Opens the endpoints of the first Services."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    services = json.loads(testbed.cluster.cli("get", "services", "-o", "json").stdout)["items"]
    addresses = {item["metadata"]["name"]: item["spec"]["clusterIP"] for item in services}
    destinations: list[Destination] = [(addresses[f"app-{index}"], []) for index in range(count)]
    for host in testbed.hosts:
        with host.entered():
            for index, (_, listeners) in enumerate(destinations):
                listeners.append(socket.create_server(("", FIRST_TARGET_PORT + index), backlog=4096))
                listeners[-1].setblocking(False)
    return destinations


def at_scale(testbed: Testbed, figures: Figures, services: int, rounds: int) -> None:
    with_feature, without = add_nodes(testbed, "caller", 2)
    # Each Service has a target port of its own, so that no two share an endpoint.
    types = ["ClusterIP"] * (services - NODE_PORT_SERVICES) + ["NodePort"] * NODE_PORT_SERVICES
    testbed.cluster.create([service(f"app-{i}", FIRST_TARGET_PORT + i, type=kind) for i, kind in enumerate(types)])
    testbed.create(service("last"))
    testbed.cluster.cli("wait", "service/last", "--for=programmed", "--timeout=10m")
    remove_node(testbed, without)
    without.run("nft", "delete table ip fairlead-outlier")
    destinations = listen_for(testbed, min(services, SPREAD_SERVICES))
    # The agents probe the other Services too, and would not be idle if their endpoints refused.
    ports = (str(FIRST_TARGET_PORT + len(destinations)), str(FIRST_TARGET_PORT + services))
    for host in testbed.hosts:
        testbed.lab.start(f"listeners-{host.name}", host, sys.executable, "-c", LISTEN, *ports)

    def check_quiet() -> None:
        if (used := idle_cpu({"all": started_processes()}, 1)["all"]) > 500_000:
            raise Failure(f"the idle processes use {used / 1e6:.0%} of a core")

    wait_until(check_quiet)
    event = f"cost at {services:,} Services"
    for _ in range(rounds):
        before = {host: cpu_seconds_with_children(agent) for host, agent in testbed.agents.items()}
        time.sleep(IDLE_SECONDS)
        used = max(cpu_seconds_with_children(agent) - before[host] for host, agent in testbed.agents.items())
        percent = 100 * used / IDLE_SECONDS
        figures.add(Figure(event, "busiest idle agent (% of a core)", at_most=1), {FAIRLEAD: percent})
    for _, used_destinations in itertools.product(range(rounds), (destinations[:1], destinations)):
        bursts: dict[Host, list[float]] = {with_feature: [], without: []}
        turns = {host: itertools.cycle(used_destinations) for host in bursts}
        for number in range(BURSTS):
            # Alternate the order, so that a machine that speeds up or slows down favours neither.
            for host in reversed(bursts) if number % 2 else bursts:
                bursts[host].append(connect_microseconds(host, turns[host]))
        ours, plain = map(statistics.median, bursts.values())
        figure = Figure(event, f"connection set-up, to {len(used_destinations):,} of them (µs)", 1, ratio_at_most=1.1)
        figures.add(figure, {FAIRLEAD: ours, "without ejection": plain})
