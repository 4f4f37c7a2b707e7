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
from deploy.harness.network import Host, Subnet
from deploy.harness.objects import SERVICE_PORT
from deploy.harness.process import Process, stop
from deploy.harness.runner import Runner
from deploy.harness.suite import MODES, NO_NFTABLES, Scenario, Suite
from deploy.harness.system import Failure, wait_for
from deploy.test.hosts.case import HostCase
from deploy.test.hosts.engines import IMAGE, Docker, labels
from deploy.test.hosts.pods import address_of, create_network, range_of
from deploy.test.hosts.profiles.pod_network import only_emulated, start

SUITE = Suite("bench", HostCase, packages=["host-profiles", "bench-pods"])
# The machine's speed changes from second to second, so transfers are short and many.
BYTES, TRANSFERS = "256M", 100
# An emulated processor encrypts slowly.
EMULATED_BYTES, EMULATED_TRANSFERS = "8M", 15
CONTAINERS, NODES, ENGINE_RESTARTS = 9, 20, 5
# Long enough for an agent that backs off to do so.
ENGINE_OUTAGE_SECONDS = 8
WIREGUARD_PORT = 51820
MTU = "--opt=com.docker.network.driver.mtu=1420"
DIRECT = Figure("throughput (Gbit/s)", "direct routes", ratio_at_least=0.95)
VXLAN = Figure("throughput (Gbit/s)", "VXLAN", ratio_at_least=0.95)
WIREGUARD = Figure("throughput (Gbit/s)", "WireGuard, emulated", 3)
FIRST_CONNECTION = Figure("a new container (ms)", "started to first connection from another host", 0, at_most=100)
ENGINE_RETURN = Figure("Docker returns (ms)", "answering to first connection from another host", 0, at_most=1000)
JOIN = Figure("kernel changes on another node", f"node {NODES} joins", 0, ratio_at_most=1)


def pair(engines, name, network):
    """Starts a container on each engine. Returns a function that measures the throughput between them."""
    client, server = (
        engine.run(f"{name}-{end}", f"--network={network}") for engine, end in zip(engines, "ab", strict=True)
    )
    return stream(name, client, server, address_of(engines[1], f"{name}-b", network)[4], BYTES)


def stream(name, client, server, address, size):
    """Returns a function that measures the throughput of one TCP stream, in Gbit/s."""
    with server.entered():
        Process("iperf3", "iperf3", "--server").start()
    command = ("iperf3", "--client", address, "--json", "--connect-timeout=1000")
    wait_for(f"iperf3 in {name}", lambda: client.run(*command, "--bytes=1M", check=False).returncode == 0)

    def measure():
        # Both ends on one CPU, so that the result is the cost of the path and not of the scheduler's choices.
        result = json.loads(client.run(*command, f"--bytes={size}", "--affinity=0,0").stdout)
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
    connected = connect_to(case, service)
    started = engine.cli("inspect", "--format={{.State.StartedAt}}", name).stdout.strip()
    return (connected - datetime.fromisoformat(started).timestamp()) * 1000


def connect_to(case, service):
    """Returns the time of n2's first connection to a Service."""
    deadline = time.time() + 30
    while time.time() < deadline:
        with case.n2.socket(4, socket.SOCK_STREAM) as client:
            client.settimeout(0.005)
            if client.connect_ex((service.cluster_ip[4], SERVICE_PORT)) == 0:
                return time.time()
        time.sleep(0.002)
    raise Failure(f"{service.name} took no connection")


def engine_returns(case, engine):
    """Yields the times from the first answer of a restarted Docker to n2's first connection to its container."""
    engine.cli("rm", "--force", *engine.cli("ps", "--quiet").stdout.split())
    (service,) = case.cluster.create_services("lasting", families=(4,))
    flags = ("--detach", "--restart=always", "--stop-signal=KILL", "--network=fairlead", *labels(service.name))
    engine.cli("run", *flags, IMAGE, "/bin/busybox", "httpd", "-f")
    connect_to(case, service)
    for _ in range(ENGINE_RESTARTS):
        engine.stop()
        time.sleep(ENGINE_OUTAGE_SECONDS)
        engine.start()
        returned = time.time()
        yield (connect_to(case, service) - returned) * 1000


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
    for milliseconds in engine_returns(case, engines[0]):
        figures.add(ENGINE_RETURN, {FAIRLEAD: milliseconds})
    changes = [join(case, number) for number in range(3, NODES + 1)]
    figures.add(JOIN, {FAIRLEAD: changes[-1], "node 3": changes[0]})
    print(engines[0].cli("--version").stdout + figures.table(), flush=True)
    # The hosts are not as a profile leaves them.
    case.agents.clear()


def hand_made_tunnel(case):
    """Two more hosts, each with a guest on a bridge, and a tunnel made with `wg`. Returns the guests."""
    hosts = [case.switch.add_host(f"h{number}", 20 + number) for number in (1, 2)]
    subnets = [Subnet(f"10.50.{number}.0/24") for number in (1, 2)]
    keys = [host.shell(f"wg genkey | tee /run/{host.name}.key | wg pubkey").stdout.strip() for host in hosts]
    guests = []
    for own, other in ((0, 1), (1, 0)):
        host, guest = hosts[own], Host.create(f"guest{own}")
        host.set_forwarding(True)
        host.configure("link add br0 mtu 1420 type bridge", "link add wg0 mtu 1420 up type wireguard")
        gateway = host.add_address("br0", subnets[own], 1)
        host.connect("guest", guest, "eth0", bridge="br0")
        guest.configure("link set eth0 mtu 1420")
        guest.add_address("eth0", subnets[own], 2)
        guest.route("add", None, gateway)
        peer = f"peer {keys[other]} endpoint {hosts[other].ip[4]}:{WIREGUARD_PORT} allowed-ips {subnets[other].cidr[4]}"
        host.shell(f"wg set wg0 listen-port {WIREGUARD_PORT} private-key /run/{host.name}.key {peer}")
        host.configure(f"route add {subnets[other].cidr[4]} dev wg0")
        guests.append(guest)
    return guests


def benchmark_wireguard(case):
    pods, figures = start(case, None), Figures()
    pods.set_transport("wireguard", "fairlead-wg")
    web, far = pods.hosts["web"], pods.hosts["far"]
    client, server = hand_made_tunnel(case)
    ours = stream("ours", web, far, far.ip[4], EMULATED_BYTES)
    hand_made = stream("hand-made", client, server, server.ip[4], EMULATED_BYTES)
    for _ in range(EMULATED_TRANSFERS):
        figures.add(WIREGUARD, {FAIRLEAD: ours(), "hand-made": hand_made()})
    print(figures.table(), flush=True)
    case.agents.clear()


if __name__ == "__main__":
    SUITE.scenarios["pods"] = Scenario("the pod network's figures", benchmark, excluded=NO_NFTABLES)
    SUITE.scenarios["wireguard"] = Scenario(
        "WireGuard's throughput, in Debian's kernel",
        benchmark_wireguard,
        excluded=only_emulated("nftables"),
        vm_modes=MODES,
        vm_script="qemu.sh",
    )
    runner = Runner([SUITE], __doc__)
    runner.parse_arguments()
    sys.exit(runner.run())
