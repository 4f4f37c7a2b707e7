"""The data path next to another host with rules: iptables mode next to nftables mode, and hosts with a firewall."""

import json
import os
import statistics
from functools import partial

from deploy.bench.control_plane import data_path_row
from deploy.bench.control_plane.data_path_row import NODE, OPERATIONS, PORTS, UNRELATED, Site, add_site, path
from deploy.bench.control_plane.objects import Pod, Service, create
from deploy.bench.control_plane.stack import Bench, FairleadStack
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.bench.lib.lab import output_of
from deploy.harness.process import wait_until
from deploy.harness.system import DEPLOY

# What iptables-save prints on hosts with these programs.
FIREWALLS = {
    name: DEPLOY.parent / f"agent/src/host/ruleset/fixtures/{name.lower()}.iptables" for name in ("Docker", "ufw")
}
TRAFFIC = (NODE, UNRELATED)
# Most of the default range. A connection to any port of a host passes their rules.
NODE_PORTS = 2000
Paths = list[dict[str, object]]


def start_cluster(bench: Bench, services: int, node_ports: int = 0) -> FairleadStack:
    stack = FairleadStack(bench)
    stack.cluster.cli("create", "addresspool", "lan", "--addresses", "10.0.3.1-10.0.3.99")
    stack.write([[create("Node", "other")]])
    pods = []
    for number in range(services):
        kind = "NodePort" if number < node_ports else "ClusterIP"
        pods.append(Pod(number, Service(f"app-{number}", type=kind), "other"))
    stack.write([[pod.service.create(), pod.create_running()] for pod in pods])
    return stack


def join(stack: FairleadStack, site: Site, mode: str, services: int) -> Paths:
    addresses = data_path_row.add_services(stack, site, services)
    for host in (site.node, site.backend):
        stack.cluster.start_agent(host, mode=mode)
        wait_until(partial(stack.cluster.cli, "wait", f"node/{host.name}", "--for=condition=Ready"))
    stack.cluster.cli("wait", "service/app-0", "--for=programmed", "--timeout=10m")
    return [path(site, traffic, addresses[traffic]) for traffic in TRAFFIC]


def add_ratios(bench: Bench, figures: Figures, event: str, paths: Paths, controls: Paths, limit: float | None) -> None:
    client = ("taskset", "--cpu-list", min(os.sched_getaffinity(0)), bench.examples / "path_cost", "--turns")
    text = json.dumps(paths + controls)
    # Agents may have ejected the endpoints while nothing listened.
    wait_until(partial(output_of, *client, 3, stdin=text))
    turns = json.loads(output_of(*client, data_path_row.TURNS_PER_ROUND * bench.rounds, stdin=text))
    for traffic, own, control in zip(TRAFFIC, turns[: len(paths)], turns[len(paths) :], strict=True):
        for index, operation in enumerate(OPERATIONS):
            ratio = statistics.median(one[index] / other[index] for one, other in zip(own, control, strict=True))
            target = limit if operation == "a connection" else None
            figures.add(Figure(f"{event}: {traffic}", operation, at_most=target), {FAIRLEAD: ratio})


def iptables(bench: Bench, figures: Figures, sizes: list[int]) -> None:
    for services in sizes:
        event = f"iptables mode / nftables mode, {services:,} Services"
        bench.announce(event)
        stack = start_cluster(bench, services, NODE_PORTS)
        controls = join(stack, add_site(bench.lab, "nft"), "nftables", services)
        paths = join(stack, add_site(bench.lab, "ipt"), "iptables", services)
        add_ratios(bench, figures, event, paths, controls, limit=1.3)
        bench.lab.clear()


def firewalls(bench: Bench, figures: Figures, services: int = 1000) -> None:
    stack = start_cluster(bench, services)
    for number, (name, rules) in enumerate(FIREWALLS.items()):
        event = f"with Fairlead / without, on hosts with the rules of {name}"
        bench.announce(event)
        # The recorded hosts' rules for single ports could catch this benchmark's.
        lines = [line for line in rules.read_text().splitlines(keepends=True) if "--dport 808" not in line]
        site, control = add_site(bench.lab, f"with{number}"), add_site(bench.lab, f"bare{number}")
        for host in (site.node, site.backend, control.node, control.backend):
            host.run("iptables-restore", stdin="".join(lines))
            host.run("iptables", "--policy", "OUTPUT", "ACCEPT")
            for traffic in TRAFFIC:
                host.run("iptables", "-A", "INPUT", "-p", "tcp", "--dport", PORTS[traffic], "-j", "ACCEPT")
        controls = [path(control, traffic, [control.backend.address]) for traffic in TRAFFIC]
        add_ratios(bench, figures, event, join(stack, site, "nftables", services), controls, limit=None)
    bench.lab.clear()
