"""What 1,000 NetworkPolicies cost a connection, and how soon a pod's change takes effect."""

import json
import select
import socket
import time
from functools import partial
from pathlib import Path

from deploy.bench.control_plane import data_path_row
from deploy.bench.control_plane.counter_rows import compare_sites
from deploy.bench.control_plane.data_path_row import CONTAINER_ADDRESS, FIRST_PUBLIC_ADDRESS, PORTS, SPREAD, Site
from deploy.bench.control_plane.stack import Bench, FairleadStack
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.bench.lib.usage import cpu_seconds
from deploy.harness.cluster import Agent
from deploy.harness.objects import DEFAULT_NAMESPACE, Json, policy_manifest, save_workload, workloads_directory
from deploy.harness.process import wait_until
from deploy.harness.system import Failure

POLICIES = 1000
WITHOUT = "without policies"
# For a connection, and for the later packets of a round trip and of 64 KiB.
TARGETS = (1.10, 1.03, 1.03)
UDP_PORT = 8090
CHANGES_PER_ROUND = 7
LISTED_RANGES = 10_000
PODS_WITH_LIST = 100


def policies() -> list[Json]:
    """The first one allows the measured traffic."""
    known = [{"ipBlock": {"cidr": cidr}} for cidr in ("10.0.0.0/16", "172.17.0.0/16")]
    ports = [{"port": port} for port in PORTS.values()]
    admitted = {"from": [{"podSelector": {"matchLabels": {"admitted": "true"}}}]}
    ingress = [{"from": known, "ports": ports}, admitted]
    manifests = [policy_manifest("default/measured", "measured", ingress=ingress, egress=[{"to": known}])]
    for number in range(1, POLICIES // 2):
        block, port = (
            [{"ipBlock": {"cidr": f"10.{100 + number // 256}.{number % 256}.0/24"}}],
            [{"port": 7500 + 2 * number}],
        )
        rules = {"ingress": [{"from": block, "ports": port}], "egress": [{"to": block, "ports": port}]}
        manifests.append(policy_manifest(f"default/port-{number}", "measured", **rules))
    for number in range(POLICIES // 2):
        peer = {"podSelector": {"matchLabels": {"app": f"other-{number + 1}"}}}
        manifests.append(policy_manifest(f"default/other-{number}", f"other-{number}", ingress=[{"from": [peer]}]))
    return manifests


def time_changes(stack: FairleadStack, site: Site, agent: Agent, figures: Figures) -> None:
    path = f"{DEFAULT_NAMESPACE}/pods/client-{site.node.name}"

    def seconds_until_admitted(receiver: socket.socket) -> float:
        pod = stack.cluster.api(path)
        pod["metadata"]["labels"]["admitted"] = "true"
        started = time.monotonic()
        stack.cluster.api(path, pod, method="PUT")
        while not select.select([receiver], [], [], 0.001)[0]:
            with site.container.socket(4, socket.SOCK_DGRAM) as sender:
                sender.sendto(b"x", (site.backend.address, UDP_PORT))
            if time.monotonic() - started > 30:
                raise Failure("the client was not admitted")
        return time.monotonic() - started

    title = f"a pod's change, {POLICIES:,} policies"
    for _ in range(CHANGES_PER_ROUND * stack.bench.rounds):
        with site.backend.socket(4, socket.SOCK_DGRAM) as receiver:
            receiver.bind(("", UDP_PORT))
            before = cpu_seconds([agent])
            seconds = seconds_until_admitted(receiver)
        figures.add(Figure(title, "takes effect after (ms)", 0, at_most=50), {FAIRLEAD: 1000 * seconds})
        figures.add(Figure(title, "agent's CPU time (ms)", 0), {FAIRLEAD: 1000 * (cpu_seconds([agent]) - before)})
        stack.cluster.cli("label", "pod", f"client-{site.node.name}", "admitted-")
        time.sleep(1)


def peak_mib(agent: Agent) -> float:
    """Returns the most resident memory that the agent has had."""
    return int(Path(f"/proc/{agent.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024


def time_long_list(bench: Bench, figures: Figures) -> None:
    stack = FairleadStack(bench)
    for number in range(PODS_WITH_LIST):
        save_workload(workloads_directory(stack.node), f"listed-{number}", ports=[20000 + number])
    agent = stack.cluster.start_agent(stack.node, workloads=workloads_directory(stack.node))
    wait_until(partial(stack.cluster.cli, "get", f"pod/listed-99-{stack.node.name}"))
    wait_until(partial(stack.cluster.cli, "policy", "mode", "enforce"))
    blocks = [{"ipBlock": {"cidr": f"100.64.{number // 64}.{number % 64 * 4}/31"}} for number in range(LISTED_RANGES)]
    before, started = peak_mib(agent), time.monotonic()
    stack.cluster.apply([policy_manifest("default/list", ingress=[{"from": blocks}])], "--wait=programmed")
    title = f"{LISTED_RANGES:,} ranges for {PODS_WITH_LIST} pods"
    figures.add(Figure(title, "take effect after (s)", 2, at_most=2), {FAIRLEAD: time.monotonic() - started})
    figures.add(
        Figure(title, "agent's peak memory grows by (MiB)", 0, at_most=50), {FAIRLEAD: peak_mib(agent) - before}
    )
    bench.lab.stop(agent, *stack.cluster.servers, kill=True)


def run(bench: Bench, figures: Figures) -> None:
    bench.announce(f"{POLICIES:,} NetworkPolicies")
    stack = FairleadStack(bench)
    sites = {name: data_path_row.add_site(bench.lab, f"s{n}") for n, name in enumerate((FAIRLEAD, WITHOUT))}
    pool = f"{FIRST_PUBLIC_ADDRESS}-{FIRST_PUBLIC_ADDRESS + 2 * SPREAD}"
    stack.cluster.cli("create", "addresspool", "lan", "--addresses", pool)
    addresses = {name: data_path_row.add_services(stack, site, SPREAD) for name, site in sites.items()}

    measured, labels = sites[FAIRLEAD], {"app": "measured"}
    ports = [*PORTS.values(), {"port": UDP_PORT, "protocol": "UDP"}]
    save_workload(workloads_directory(measured.backend), "server", labels=labels, ports=ports)
    save_workload(workloads_directory(measured.node), "client", labels=labels, address=CONTAINER_ADDRESS)
    for number in range(POLICIES // 2):
        save_workload(workloads_directory(stack.node), f"other-{number}", ports=[20000 + number])
    hosts = [*(host for site in sites.values() for host in (site.node, site.backend)), stack.node]
    agents = [stack.cluster.start_agent(host, workloads=workloads_directory(host)) for host in hosts]
    url = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies"
    stack.write([[{"method": "POST", "path": url, "body": json.dumps(manifest)}] for manifest in policies()])
    wait_until(partial(stack.cluster.cli, "get", f"pod/other-99-{stack.node.name}"))
    wait_until(partial(stack.cluster.cli, "policy", "mode", "enforce"))
    time_changes(stack, measured, agents[0], figures)

    def remove_policy_rules() -> None:
        # The rules stay, and an agent would restore those that are removed next.
        bench.lab.stop(*agents, *stack.cluster.servers, kill=True)
        for host in (sites[WITHOUT].node, sites[WITHOUT].backend):
            host.run("nft", "delete table inet fairlead-policy")

    compare_sites(bench, figures, "policies", sites, addresses, remove_policy_rules, TARGETS)
