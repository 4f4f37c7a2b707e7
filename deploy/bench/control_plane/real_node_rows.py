"""Many real agents, each with its own kernel rules and one endpoint: a burst of changes, faults, and what they cost."""

import contextlib
import json
import math
import os
import random
import signal
import statistics
import time
from collections.abc import Callable
from functools import partial

from deploy.bench.control_plane.objects import TARGET_PORT
from deploy.bench.control_plane.stack import Bench, FairleadStack
from deploy.bench.lib import usage
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.bench.lib.listeners import Listeners
from deploy.harness.cluster import IS_LEADER
from deploy.harness.network import Host
from deploy.harness.objects import save_workload, workloads_directory
from deploy.harness.process import Process, require_all_running, started_processes
from deploy.harness.system import Failure

SERVICES = 200
NODES_PER_SERVICE = 10
IDLE_SECONDS = 20
LIMIT_SECONDS = 180
# Longer than a node's grace period, so that a node that a fault has cut off would be declared dead.
AFTERMATH_SECONDS = 45
# Stands in for servers that have cores of their own.
AGENT_NICENESS = 19


class Fleet:
    """Three servers and agents with default settings, whose endpoints have a readiness probe."""

    def __init__(self, bench: Bench, count: int, agent_niceness: int = 0) -> None:
        self.bench, self.lab, self.stack = bench, bench.lab, FairleadStack(bench)
        self.cluster, self.servers, self.agent_niceness = self.stack.cluster, self.stack.cluster.servers, agent_niceness
        self.hosts = [self.lab.add_host(f"n{number:04}") for number in range(count)]
        self.groups = max(1, count // NODES_PER_SERVICE)
        self.agents: dict[Host, Process] = {}
        self.listeners = Listeners(self.hosts, [TARGET_PORT])

    def close(self) -> None:
        self.listeners.close()
        self.lab.clear()

    def seconds_until(self, what: str, holds: Callable[[], bool], started: float | None = None) -> float:
        started = started or time.monotonic()
        while time.monotonic() < started + LIMIT_SECONDS:
            require_all_running()
            with contextlib.suppress(Failure):
                if holds():
                    return time.monotonic() - started
            # Asking takes CPU time from the cluster.
            time.sleep(0.1 + (time.monotonic() - started) / 30)
        load = f"the load average is {os.getloadavg()[0]:.0f}"
        raise Failure(f"after {LIMIT_SECONDS} s, it is not true that {what}; {load}, and {self.describe_unready()}")

    def describe_unready(self) -> str:
        try:
            ready = self.ready_since()
        except (Failure, OSError) as error:
            return f"the nodes cannot be listed: {error}"
        unready = [agent for host, agent in self.agents.items() if host.name not in ready]
        logs = "".join(f"\n--- {agent.name}\n{agent.log.read_text()[-1000:]}" for agent in unready[:3])
        return f"{len(unready)} nodes are not ready{logs}"

    def join(self, at_once: int | None = None) -> float:
        """Starts the agents, by default all at once, and returns the seconds until every node is ready."""
        started = time.monotonic()
        for number, host in enumerate(self.hosts):
            if at_once and number % at_once == 0:
                self.wait_for_nodes()
            workloads, labels = workloads_directory(host), {"app": "web", "group": f"g{number % self.groups}"}
            probe = {"tcpSocket": {"port": TARGET_PORT}}
            save_workload(workloads, "web", labels=labels, ports=[TARGET_PORT], readinessProbe=probe)
            self.agents[host] = self.cluster.start_agent(host, workloads=workloads, niceness=self.agent_niceness)
        self.wait_for_nodes()
        return time.monotonic() - started

    def wait_for_nodes(self) -> None:
        self.seconds_until("all nodes are ready", lambda: len(self.ready_since()) == len(self.agents))

    def ready_since(self) -> dict[str, str]:
        """Returns when each ready node became so."""
        return {
            node["metadata"]["name"]: condition["lastTransitionTime"]
            for node in self.stack.get("/api/v1/nodes")["items"]
            for condition in node["status"].get("conditions", [])
            if (condition["type"], condition["status"]) == ("Ready", "True")
        }

    def check_survivors(self, ready_since: dict[str, str], event: str, dead: list[Host]) -> None:
        now = self.ready_since()
        survivors = [host.name for host in self.hosts if host not in dead]
        if wrong := [name for name in survivors if now.get(name) != ready_since.get(name, "")]:
            raise Failure(f"{len(wrong)} healthy nodes were declared dead {event}: {', '.join(wrong[:10])}")

    def has_endpoints(self, hosts: list[Host]) -> bool:
        subsets = self.stack.get("/api/v1/namespaces/default/endpoints/all").get("subsets") or []
        ready = {entry["ip"] for subset in subsets for entry in subset.get("addresses") or []}
        return ready == {host.address for host in hosts}

    def apply(self, selectors_by_name: dict[str, dict[str, str]]) -> float:
        """Returns the seconds until every node has programmed these Services."""
        ports = [{"port": 80, "targetPort": TARGET_PORT}]
        documents = [
            {
                "apiVersion": "v1",
                "kind": "Service",
                "metadata": {"name": name},
                "spec": {"selector": by, "ports": ports},
            }
            for name, by in selectors_by_name.items()
        ]
        started = time.monotonic()
        output = self.cluster.apply(documents, "--wait=programmed", f"--timeout={LIMIT_SECONDS}s").stdout
        if f"programmed on {len(self.hosts)} nodes" not in output:
            raise Failure(f"not every node was waited for: {output[-200:]}")
        return time.monotonic() - started

    def burst(self) -> float:
        """One Service has all nodes' endpoints, and the others ten each."""
        self.seconds_until("all pods are ready", self.has_all_pods)
        time.sleep(5)
        groups = {f"app-{number}": {"group": f"g{number % self.groups}"} for number in range(1, SERVICES)}
        with self.bench.profile(f"burst-{len(self.hosts)}", started_processes()):
            return self.apply({"all": {"app": "web"}} | groups)

    def has_all_pods(self) -> bool:
        pods = self.stack.get("/api/v1/pods")["items"]
        states = [(state["type"], state["status"]) for pod in pods for state in pod["status"].get("conditions", [])]
        return states.count(("Ready", "True")) == len(self.hosts)

    def cpu_seconds(self) -> tuple[float, float]:
        """Returns what the mean agent and all servers together have used."""
        agents = statistics.mean(map(usage.cpu_seconds_with_children, self.agents.values()))
        return agents, usage.cpu_seconds(self.servers)

    def is_connected(self) -> bool:
        running = [server for server in self.servers if server.is_started]
        return sum(server.metrics()["fairlead_sync_nodes"] for server in running) == len(self.hosts)

    def set_alive(self, hosts: list[Host], is_alive: bool) -> None:
        """A dead host's agent is stopped too, because it would use the CPUs of the others."""
        self.lab.switch.set_links(hosts, up=is_alive)
        for host in hosts:
            self.agents[host].send_signal(signal.SIGCONT if is_alive else signal.SIGSTOP)


def burst(bench: Bench, figures: Figures, count: int) -> None:
    bench.announce(f"a burst of changes on {count} real agents")
    fleet = Fleet(bench, count)
    fleet.join()
    figure = Figure(f"{count} real agents", f"{SERVICES} new Services programmed after (s)")
    figures.add(figure, {FAIRLEAD: fleet.burst()})
    fleet.close()


def costs(fleet: Fleet) -> dict[str, float]:
    """Joins the nodes with the pod network on, and measures the cluster at work and at rest."""
    fleet.cluster.cli("network", "enable")
    values = {"all nodes ready after (s)": fleet.join()}
    fleet.seconds_until("the pod network is healthy", lambda: bool(fleet.cluster.cli("network", "status").stdout))
    values[f"{SERVICES} new Services programmed after (s)"] = fleet.burst()
    fleet.seconds_until("all endpoints are ready", lambda: fleet.has_endpoints(fleet.hosts))
    time.sleep(IDLE_SECONDS / 2)
    singles = []
    for number in range(5):
        singles.append(fleet.apply({f"single-{number}": {"group": "g0"}}))
        time.sleep(1)
    values["one new Service programmed after (s)"] = statistics.median(singles)
    with fleet.bench.profile(f"idle-{len(fleet.hosts)}", started_processes()):
        before = fleet.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        used = [100 * (new - old) / IDLE_SECONDS for new, old in zip(fleet.cpu_seconds(), before, strict=True)]
    agents, servers = list(fleet.agents.values()), fleet.servers
    return values | {
        "idle agent (% of a core)": used[0],
        "idle servers together (% of a core)": used[1],
        "agent's anonymous memory (MiB)": usage.anonymous_mib(agents) / len(agents),
        "server's anonymous memory (MiB)": usage.anonymous_mib(servers) / len(servers),
    }


def faults(fleet: Fleet) -> dict[str, float]:
    """Fails if a healthy node is declared dead."""
    values = {}
    check_survivors = partial(fleet.check_survivors, fleet.ready_since())
    check_survivors("before any fault", [])
    leaders = [server for server in fleet.servers if server.metrics()[IS_LEADER]]
    fleet.lab.stop(*leaders, kill=True)
    values["the leader is killed: all agents connected after (s)"] = fleet.seconds_until(
        "all connect", fleet.is_connected
    )
    for server in leaders:
        server.start()
    time.sleep(AFTERMATH_SECONDS)
    check_survivors("after the leader was killed", [])

    fleet.lab.stop(*fleet.servers, kill=True)
    time.sleep(2)
    fleet.cluster.start(wait=False)
    values["all servers restart: all agents connected after (s)"] = fleet.seconds_until(
        "all connect", fleet.is_connected
    )
    time.sleep(AFTERMATH_SECONDS)
    check_survivors("after all servers restarted", [])

    dead = random.Random(1).sample(fleet.hosts, math.ceil(len(fleet.hosts) / 10))
    survivors = [host for host in fleet.hosts if host not in dead]
    fleet.set_alive(dead, False)
    took = fleet.seconds_until("only the dead hosts' endpoints have left", lambda: fleet.has_endpoints(survivors))
    values["a tenth of the hosts die: endpoints correct after (s)"] = took
    time.sleep(AFTERMATH_SECONDS / 3)
    fleet.set_alive(dead, True)
    values["they return: endpoints correct after (s)"] = fleet.seconds_until(
        "all return", lambda: fleet.has_endpoints(fleet.hosts)
    )
    check_survivors("after other hosts died", dead)
    return values


def scale(bench: Bench, figures: Figures, counts: list[int], agent_niceness: int) -> None:
    """The ratios compare each size with the first."""
    priority = "low" if agent_niceness else "equal"
    first: dict[str, float] = {}
    for count in counts:
        bench.announce(f"{count} real agents with the pod network")
        fleet = Fleet(bench, count, agent_niceness)
        values = costs(fleet)
        bench.announce(f"faults, after {json.dumps({name: round(value, 2) for name, value in values.items()})}")
        values |= faults(fleet)
        fleet.close()
        for name, value in values.items():
            compared = {f"{counts[0]} agents": first[name]} if first else {}
            figures.add(Figure(f"{count} real agents at {priority} priority", name), {FAIRLEAD: value} | compared)
        first = first or values
