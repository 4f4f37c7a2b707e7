"""Measures the pod network next to hand-made routes and Swarm's overlay, with two Docker hosts. Needs root.

It uses the hosts of the host profiles. A missed target is only reported. See docs/benchmarks.md.
"""

import json
import socket
import sys
import time
from datetime import datetime

from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.harness.cluster import Agent
from deploy.harness.objects import SERVICE_PORT
from deploy.harness.process import Process, stop
from deploy.harness.runner import Runner
from deploy.harness.suite import NO_NFTABLES, Scenario, Suite
from deploy.harness.system import Failure, wait_for
from deploy.test.hosts.case import HostCase
from deploy.test.hosts.engines import IMAGE, Docker, labels
from deploy.test.hosts.pods import address_of, create_network, range_of

SUITE = Suite(HostCase, has_table=True)
# The machine's speed changes from second to second, so transfers are short and many.
BYTES, TRANSFERS = "256M", 100
CONTAINERS, NODES = 9, 20
MTU = "--opt=com.docker.network.driver.mtu=1420"
DIRECT = Figure("throughput (Gbit/s)", "direct routes", ratio_at_least=0.95)
VXLAN = Figure("throughput (Gbit/s)", "VXLAN", ratio_at_least=1)
FIRST_CONNECTION = Figure("a new container (ms)", "started to first connection from another host", 0, at_most=100)
JOIN = Figure("kernel changes on another node", f"node {NODES} joins", 0, ratio_at_most=1)


def pair(engines, name, network):
    """Starts a container on each engine. Returns a function that measures the throughput between them."""
    client, server = (
        engine.run(f"{name}-{end}", f"--network={network}") for engine, end in zip(engines, "ab", strict=True)
    )
    address = address_of(engines[1], f"{name}-b", network)[4]
    with server.entered():
        Process("iperf3", "iperf3", "--server").start()
    command = ("iperf3", "--client", address, "--json", "--connect-timeout=1000")
    wait_for(f"iperf3 in {name}", lambda: client.run(*command, "--bytes=1M", check=False).returncode == 0)

    def measure():
        # Both ends on one CPU, so that the result is the cost of the path and not of the scheduler's choices.
        result = json.loads(client.run(*command, f"--bytes={BYTES}", "--affinity=0,0").stdout)
        return result["end"]["sum_received"]["bits_per_second"] / 1e9

    return measure


def peers(case):
    """Two more Docker hosts without Fairlead. Returns the measurements by hand-made routes and by Swarm's overlay."""
    hosts = [case.switch.add_host(f"h{number}", 20 + number) for number in (1, 2)]
    engines = [Docker(host=host) for host in hosts]
    for number, host, other, engine in zip((1, 2), hosts, reversed(hosts), engines, strict=True):
        routed = ("--opt=com.docker.network.bridge.enable_ip_masquerade=false", MTU)
        engine.cli("network", "create", f"--subnet=10.50.{number}.0/24", *routed, "routed")
        host.shell(f"ip route add 10.50.{3 - number}.0/24 via {other.ip[4]}")
        host.shell("iptables -A FORWARD -s 10.50.0.0/16 -d 10.50.0.0/16 -j ACCEPT")
    engines[0].cli("swarm", "init", "--advertise-addr", hosts[0].ip[4])
    token = engines[0].cli("swarm", "join-token", "--quiet", "worker").stdout.strip()
    engines[1].cli("swarm", "join", "--token", token, f"{hosts[0].ip[4]}:2377")
    engines[0].cli("network", "create", "--driver=overlay", "--attachable", "--subnet=10.60.0.0/24", MTU, "overlay")
    return pair(engines, "routed", "routed"), pair(engines, "swarm", "overlay")


def first_connection(case, engine, name):
    """Returns the time from the start of a container without a probe to n2's first connection to its Service."""
    (service,) = case.cluster.create_services(name, families=(4,))
    case.cluster.cli("wait", f"service/{name}", "--for=programmed")
    server = (IMAGE, "/bin/busybox", "httpd", "-f")
    Process(
        "run", *engine.command, "run", "--detach", "--name", name, "--network=fairlead", *labels(name), *server
    ).start()
    deadline = time.time() + 30
    while time.time() < deadline:
        with case.n2.socket(4, socket.SOCK_STREAM) as client:
            client.settimeout(0.005)
            if client.connect_ex((service.cluster_ip[4], SERVICE_PORT)) == 0:
                connected = time.time()
                started = engine.cli("inspect", "--format={{.State.StartedAt}}", name).stdout.strip()
                return (connected - datetime.fromisoformat(started).timestamp()) * 1000
        time.sleep(0.002)
    raise Failure(f"{name} took no connection")


def join(case, number):
    """Adds a node, and returns how many routes, neighbours and set elements of the pod network changed on n1."""
    host = case.switch.add_host(f"n{number}", 30 + number)
    commands = (("ip", "monitor"), ("stdbuf", "-oL", "nft", "monitor"))
    monitors = [case.n1.start(f"join-{number}", *command) for command in commands]
    flags = ["--node-ip", ",".join(host.ip.values()), "--container-socket=off", "--systemd=off"]
    Agent(case.cluster, host, case.mode, *flags).start()
    route = ("ip", "route", "show", range_of(case, host).cidr[4])
    wait_for(f"a route to {host.name}", lambda: case.n1.run(*route).stdout)
    time.sleep(1)
    stop(*monitors)
    return sum("fairlead-vxlan" in line or "fairlead-pods" in line for line in monitors[0].read_log().splitlines())


def benchmark(case):
    case.build()
    engines, figures = (Docker(), Docker(host=case.n2)), Figures()
    case.start(case.ordinary_flows(forwards=None))
    case.cluster.program_a_change()
    case.cluster.cli("network", "enable")
    for node, engine in zip((case.n1, case.n2), engines, strict=True):
        create_network(node, "docker", environment=[f"DOCKER_HOST=unix://{engine.api}"])
    ours, (routed, swarm) = pair(engines, "ours", "fairlead"), peers(case)
    for figure, transport, peer, measure in ((DIRECT, "auto", "hand-made", routed), (VXLAN, "vxlan", "Swarm", swarm)):
        case.cluster.cli("network", "enable", f"--transport={transport}")
        time.sleep(2)
        for _ in range(10 if case.short else TRANSFERS):
            figures.add(figure, {FAIRLEAD: ours(), peer: measure()})
    for number in range(CONTAINERS):
        figures.add(FIRST_CONNECTION, {FAIRLEAD: first_connection(case, engines[0], f"new-{number}")})
    changes = [join(case, number) for number in range(3, NODES + 1)]
    figures.add(JOIN, {FAIRLEAD: changes[-1], "node 3": changes[0]})
    print(engines[0].cli("--version").stdout + figures.table(), flush=True)
    # The hosts are not as a profile leaves them.
    case.agents.clear()


if __name__ == "__main__":
    SUITE.scenarios["pods"] = Scenario(
        "the pod network's figures", benchmark, short=("nftables",), excluded=NO_NFTABLES
    )
    runner = Runner(SUITE, __doc__)
    runner.parse_arguments()
    sys.exit(runner.run())
