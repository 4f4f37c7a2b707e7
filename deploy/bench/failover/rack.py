"""A tenth of a large cluster's hosts die together."""

import http.client
import json
import math
import random
import signal
import socket
import time

from deploy.bench.failover.cost import add_nodes, remove_node
from deploy.bench.failover.faults import random_moment
from deploy.bench.failover.testbed import BACKEND_PORT, Testbed, service
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.harness.cluster import PORTS
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.objects import save_workload
from deploy.harness.process import wait_until
from deploy.harness.system import Failure

# Longer than the grace period, after which a host that nobody has noticed leaves anyway.
LIMIT_SECONDS = 70
# In this time, a new agent has pinged every host that it may have to watch.
SETTLE_SECONDS = 8
# Real agents do not share the servers' CPUs. A hundred that react at once would cost the servers their quorum.
AGENT_NICENESS = 15


def ready_addresses(server: http.client.HTTPSConnection) -> set[str]:
    server.request("GET", "/api/v1/namespaces/default/endpoints/rack")
    endpoints = json.loads(server.getresponse().read())
    return {entry["ip"] for subset in endpoints.get("subsets") or [] for entry in subset.get("addresses") or []}


def signal_agents(testbed: Testbed, hosts: list[Host], number: signal.Signals) -> None:
    for host in hosts:
        testbed.agents[host].send_signal(number)


def seconds_until_correct(testbed: Testbed, hosts: list[Host], victims: list[Host]) -> float:
    # One connection, because twenty handshakes a second would take CPU time from the agents.
    server = http.client.HTTPSConnection(
        testbed.hosts[0].address, PORTS["https"], timeout=120, context=testbed.cluster.tls
    )

    def check_complete() -> None:
        if missing := {host.address for host in hosts} - ready_addresses(server):
            raise Failure(f"these endpoints are not ready: {sorted(missing)}")

    wait_until(check_complete)
    time.sleep(SETTLE_SECONDS)
    correct, took = {host.address for host in hosts if host not in victims}, math.inf
    cut = random_moment()
    # A dead host uses no CPU time. Its agent would eject every endpoint, on the cores that the others need.
    signal_agents(testbed, victims, signal.SIGSTOP)
    testbed.lab.switch.set_links(victims, up=False)
    while time.monotonic() < cut + LIMIT_SECONDS:
        if ready_addresses(server) == correct:
            took = time.monotonic() - cut
            break
        time.sleep(0.05)
    testbed.lab.switch.set_links(victims, up=True)
    signal_agents(testbed, victims, signal.SIGCONT)
    server.close()
    return took


def hosts_die(testbed: Testbed, figures: Figures, nodes: int, rounds: int) -> None:
    workloads = WORK / "rack-workloads"
    workloads.mkdir()
    save_workload(workloads, "rack", ports=[BACKEND_PORT])
    hosts = add_nodes(testbed, "rack", nodes - len(testbed.hosts), workloads, AGENT_NICENESS)
    listeners = []
    for host in hosts:
        with host.entered():
            listeners.append(socket.create_server(("", BACKEND_PORT), backlog=4096))
    testbed.create(service("rack", selector={"app": "rack"}))
    size = nodes // 10
    for _ in range(rounds):
        # The ring is in the order of the names, so these are also the hosts that watch each other.
        first = random.randrange(len(hosts) - size + 1)
        for names, victims in (("adjacent", hosts[first : first + size]), ("random", random.sample(hosts, size))):
            figure = Figure(f"{size} of {nodes} hosts die", f"endpoints correct after (s), {names} names", at_most=2)
            figures.add(figure, {FAIRLEAD: seconds_until_correct(testbed, hosts, victims)})
    testbed.cluster.cli("delete", "service", "rack")
    for host, listener in zip(hosts, listeners, strict=True):
        remove_node(testbed, host)
        listener.close()
