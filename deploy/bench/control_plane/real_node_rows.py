"""Many real agents, each with its own kernel rules and one endpoint: a burst of changes, faults, and what they cost."""

import contextlib
import json
import math
import os
import random
import selectors
import signal
import socket
import statistics
import threading
import time
from collections.abc import Callable

import usage
from cluster import IS_LEADER
from figures import FAIRLEAD, Figure, Figures
from lab import BenchError, Host, Process, entered, run
from objects import TARGET_PORT
from stack import Bench, FairleadStack

SERVICES = 200
NODES_PER_SERVICE = 10
IDLE_SECONDS = 20
LIMIT_SECONDS = 180
# Longer than a node's grace period, so that a node that a fault has cut off would be declared dead.
AFTERMATH_SECONDS = 45
# Real servers have cores of their own. At the same priority as hundreds of busy agents, they would lose their quorum.
AGENT_NICENESS = 19


class Fleet:
    """Three servers and agents with default settings, whose endpoints have a readiness probe."""

    def __init__(self, bench: Bench, count: int) -> None:
        self.bench, self.lab, self.stack = bench, bench.lab, FairleadStack(bench)
        self.cluster = self.stack.cluster
        self.servers = dict(zip(self.cluster.hosts, self.stack.control_plane, strict=True))
        self.hosts = [self.lab.add_host(f"n{number:04}") for number in range(count)]
        self.groups = max(1, count // NODES_PER_SERVICE)
        self.agents: dict[Host, Process] = {}
        self.listeners = selectors.DefaultSelector()
        for host in self.hosts:
            with entered(host):
                self.listeners.register(socket.create_server(("", TARGET_PORT)), selectors.EVENT_READ)
        self.is_closed = threading.Event()
        self.acceptor = threading.Thread(target=self.accept, daemon=True)
        self.acceptor.start()

    def accept(self) -> None:
        while not self.is_closed.wait(0.1):
            for key, _ in self.listeners.select(0):
                if isinstance(key.fileobj, socket.socket):
                    with contextlib.suppress(OSError):
                        key.fileobj.accept()[0].close()

    def close(self) -> None:
        self.is_closed.set()
        self.acceptor.join()
        for key in list(self.listeners.get_map().values()):
            if isinstance(key.fileobj, socket.socket):
                key.fileobj.close()
        self.listeners.close()
        self.lab.clear()

    def seconds_until(self, what: str, holds: Callable[[], bool], started: float | None = None) -> float:
        started = started or time.monotonic()
        while time.monotonic() < started + LIMIT_SECONDS:
            self.lab.check_running()
            with contextlib.suppress(BenchError):
                if holds():
                    return time.monotonic() - started
            # Asking takes CPU time from the cluster.
            time.sleep(0.1 + (time.monotonic() - started) / 30)
        ready = self.ready_since()
        unready = [agent for host, agent in self.agents.items() if host.name not in ready]
        logs = "".join(f"\n--- {agent.name}\n{agent.log.read_text()[-1000:]}" for agent in unready[:3])
        load = f"{len(unready)} nodes are not ready, and the load average is {os.getloadavg()[0]:.0f}"
        raise BenchError(f"after {LIMIT_SECONDS} s, it is not true that {what}; {load}{logs}")

    def join(self) -> float:
        """Starts all agents at once, and returns the seconds until every node is ready."""
        started = time.monotonic()
        for number, host in enumerate(self.hosts):
            workloads = self.lab.work / f"{host.name}-workloads"
            workloads.mkdir()
            labels = {"app": "web", "group": f"g{number % self.groups}"}
            workload = {"apiVersion": "fairlead.io/v1", "kind": "Workload", "name": "web", "labels": labels}
            probe = {"ports": [TARGET_PORT], "readinessProbe": {"tcpSocket": {"port": TARGET_PORT}}}
            (workloads / "web.json").write_text(json.dumps(workload | probe))
            self.agents[host] = self.cluster.start_agent(host, host.name, workloads=workloads)
        return self.seconds_until("all nodes are ready", lambda: len(self.ready_since()) == len(self.hosts), started)

    def ready_since(self) -> dict[str, str]:
        """Returns when each ready node became so."""
        return {
            node["metadata"]["name"]: condition["lastTransitionTime"]
            for node in self.stack.get("/api/v1/nodes")["items"]
            for condition in node["status"].get("conditions", [])
            if (condition["type"], condition["status"]) == ("Ready", "True")
        }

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
        started, text = time.monotonic(), "\n---\n".join(map(json.dumps, documents))
        output = self.cluster.cli("apply", "--wait=programmed", f"--timeout={LIMIT_SECONDS}s", "-f", "-", stdin=text)
        if f"programmed on {len(self.hosts)} nodes" not in output:
            raise BenchError(f"not every node was waited for: {output[-200:]}")
        return time.monotonic() - started

    def burst(self) -> float:
        """One Service has all nodes' endpoints, and the others ten each."""
        self.seconds_until("all pods are ready", self.has_all_pods)
        time.sleep(5)
        groups = {f"app-{number}": {"group": f"g{number % self.groups}"} for number in range(1, SERVICES)}
        with self.bench.profile(f"burst-{len(self.hosts)}", self.lab.processes):
            return self.apply({"all": {"app": "web"}} | groups)

    def has_all_pods(self) -> bool:
        pods = self.stack.get("/api/v1/pods")["items"]
        states = [(state["type"], state["status"]) for pod in pods for state in pod["status"].get("conditions", [])]
        return states.count(("Ready", "True")) == len(self.hosts)

    def cpu_seconds(self) -> tuple[float, float]:
        """Returns what the mean agent and all servers together have used."""
        agents = statistics.mean(map(usage.cpu_seconds_with_children, self.agents.values()))
        return agents, sum(server.cpu_seconds() for server in self.servers.values())

    def is_connected(self) -> bool:
        return sum(self.cluster.metrics(host)["fairlead_sync_nodes"] for host in self.servers) == len(self.hosts)

    def kill_servers(self, hosts: list[Host]) -> None:
        self.lab.stop(*(self.servers.pop(host) for host in hosts), kill=True)

    def start_servers(self, hosts: list[Host]) -> None:
        self.servers |= {host: self.cluster.start_server(host) for host in hosts}

    def set_alive(self, hosts: list[Host], is_alive: bool) -> None:
        """A dead host's agent is stopped too, because it would use the CPUs of the others."""
        state = "up" if is_alive else "down"
        run("ip", "-batch", "-", stdin="".join(f"link set {host.name} {state}\n" for host in hosts))
        for host in hosts:
            self.agents[host].child.send_signal(signal.SIGCONT if is_alive else signal.SIGSTOP)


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
    fleet.seconds_until("the pod network is healthy", lambda: bool(fleet.cluster.cli("network", "status")))
    values[f"{SERVICES} new Services programmed after (s)"] = fleet.burst()
    fleet.seconds_until("all endpoints are ready", lambda: fleet.has_endpoints(fleet.hosts))
    time.sleep(IDLE_SECONDS / 2)
    singles = []
    for number in range(5):
        singles.append(fleet.apply({f"single-{number}": {"group": "g0"}}))
        time.sleep(1)
    values["one new Service programmed after (s)"] = statistics.median(singles)
    with fleet.bench.profile(f"idle-{len(fleet.hosts)}", fleet.lab.processes):
        before = fleet.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        used = [100 * (new - old) / IDLE_SECONDS for new, old in zip(fleet.cpu_seconds(), before, strict=True)]
    agents, servers = list(fleet.agents.values()), list(fleet.servers.values())
    return values | {
        "idle agent (% of a core)": used[0],
        "idle servers together (% of a core)": used[1],
        "agent's anonymous memory (MiB)": usage.anonymous_mib(agents) / len(agents),
        "server's anonymous memory (MiB)": usage.anonymous_mib(servers) / len(servers),
    }


def faults(fleet: Fleet) -> dict[str, float]:
    """Fails if a healthy node is declared dead."""
    values, ready_since = {}, fleet.ready_since()

    def check_survivors(event: str, dead: list[Host]) -> None:
        now = fleet.ready_since()
        survivors = [host.name for host in fleet.hosts if host not in dead]
        if wrong := [name for name in survivors if now.get(name) != ready_since.get(name, "")]:
            raise BenchError(f"{len(wrong)} healthy nodes were declared dead {event}: {', '.join(wrong[:10])}")

    check_survivors("before any fault", [])
    leader = [host for host in fleet.servers if fleet.cluster.metrics(host)[IS_LEADER]]
    fleet.kill_servers(leader)
    values["the leader is killed: all agents connected after (s)"] = fleet.seconds_until(
        "all connect", fleet.is_connected
    )
    fleet.start_servers(leader)
    time.sleep(AFTERMATH_SECONDS)
    check_survivors("after the leader was killed", [])

    fleet.kill_servers(fleet.cluster.hosts)
    time.sleep(2)
    fleet.start_servers(fleet.cluster.hosts)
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


def scale(bench: Bench, figures: Figures, counts: list[int]) -> None:
    """The ratios compare each size with the first."""
    first: dict[str, float] = {}
    for count in counts:
        bench.announce(f"{count} real agents with the pod network")
        fleet = Fleet(bench, count)
        fleet.cluster.agent_niceness = AGENT_NICENESS
        values = costs(fleet)
        bench.announce(f"faults, after {json.dumps({name: round(value, 2) for name, value in values.items()})}")
        values |= faults(fleet)
        fleet.close()
        for name, value in values.items():
            compared = {f"{counts[0]} agents": first[name]} if first else {}
            figures.add(Figure(f"{count} real agents with the pod network", name), {FAIRLEAD: value} | compared)
        first = first or values
