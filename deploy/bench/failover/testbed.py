"""Three hosts with a server, an agent and a backend each, an outside client, and the load."""

import contextlib
import json
import re
import socket
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from cluster import IS_LEADER, Cluster
from lab import BenchError, Host, Lab, Process, run

PROGRAMS = Path(__file__).resolve().parents[2] / "test/failover"
RATE, TIMEOUT_SECONDS = 100, 5
# HAProxy and keepalived use another port of the same process, so that Fairlead learns nothing from their connections.
BACKEND_PORT, PEER_PORT = 8080, 8081
CLUSTER_IP, PUBLIC_IP = "10.96.0.80", "10.0.0.200"
HEADLESS = "headless.default.svc.cluster.local"
WORKLOAD = {"apiVersion": "fairlead.io/v1", "kind": "Workload", "name": "web", "ports": [BACKEND_PORT]}


@dataclass(frozen=True)
class Attempt:
    """One line of client.py's output."""

    started: float
    ended: float
    connected: bool
    backend: str | None
    source: str | None
    error: str | None


@dataclass(frozen=True)
class Target:
    """Where a client runs, and what it connects to."""

    client: Host
    address: str
    port: int

    def command(self, *flags: str) -> list[str | Path]:
        return [sys.executable, PROGRAMS / "client.py", self.address, str(self.port), *flags]

    def check(self, backends: int) -> None:
        """Requires that a burst of connections succeeds and reaches that many backends."""
        output = run(*self.client.command(*self.command("--rate=200", "--seconds=0.2", "--timeout=1")))
        reached = {attempt.backend for attempt in parse_attempts(output)}
        if None in reached or len(reached) != backends:
            raise BenchError(f"connections to {self.address}:{self.port} reach {reached}")


def parse_attempts(output: str) -> list[Attempt]:
    return [Attempt(**json.loads(line)) for line in output.splitlines()]


def service(name: str, target_port: int = BACKEND_PORT, **spec: object) -> str:
    fields = {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": target_port}], **spec}
    return json.dumps({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": fields})


class Testbed:
    def __init__(self, work: Path, binary: Path, mode: str) -> None:
        self.lab, self.mode = Lab(work), mode
        self.cluster = Cluster(self.lab, "node", binary)
        self.hosts = self.cluster.hosts
        self.client = self.lab.add_host("client")
        (work / "token").write_text(self.cluster.cli("token", "create"))
        (work / "workloads").mkdir()
        (work / "workloads/web.json").write_text(json.dumps(WORKLOAD))
        self.backends: dict[Host, Process] = {}
        self.agents: dict[Host, Process] = {}
        for host in self.hosts:
            # As Docker leaves a host.
            run(*host.command("sh", "-ec", "echo 1 > /proc/sys/net/ipv4/ip_forward; iptables -P FORWARD DROP"))
            self.start_backend(host)
            self.start_agent(host)
        self.cluster.cli("create", "addresspool", "lan", "--addresses", PUBLIC_IP)
        services = [service("web", clusterIP=CLUSTER_IP), service("headless", clusterIP="None")]
        self.create(*services, service("public", type="LoadBalancer"))
        self.wait_until_healthy()

    def create(self, *manifests: str) -> None:
        self.cluster.cli("create", "-f", "-", stdin="\n---\n".join(manifests))

    def start_backend(self, host: Host) -> None:
        command = [sys.executable, str(PROGRAMS / "backend.py"), host.name, str(BACKEND_PORT), str(PEER_PORT)]
        self.backends[host] = self.lab.start(f"backend-{host.name}", host, *command)

    def start_agent(self, host: Host, workloads: Path | None = None, niceness: int = 0) -> None:
        """Starts an agent with default flags. Without `workloads`, only the three hosts have one."""
        work = self.lab.work
        workloads = workloads or work / ("workloads" if host in self.hosts else "none")
        self.agents[host] = self.lab.start(
            f"agent-{host.name}",
            host,
            *("nice", f"-n{niceness}"),
            *(self.cluster.binary, "agent", "--server", self.cluster.addresses, "--token-file", work / "token"),
            *("--node-name", host.name, "--mode", self.mode, "--state-dir", work / f"agent-{host.name}"),
            *("--workloads-dir", workloads, "--dns-upstream", "none"),
        )

    def wait_until_healthy(self) -> None:
        """Waits until every node uses every backend, so that one trial does not affect the next."""
        for target in (*(Target(host, CLUSTER_IP, 80) for host in self.hosts), Target(self.client, PUBLIC_IP, 80)):
            self.lab.wait_until(partial(target.check, backends=3))

    def set_link(self, host: Host, up: bool) -> None:
        run("ip", "link", "set", host.name, "up" if up else "down")

    def others(self, host: Host) -> list[Host]:
        return [other for other in self.hosts if other != host]

    def owner(self) -> Host:
        status = self.cluster.cli("get", "service", "public", "-o", "json")
        named = re.findall(rf"{PUBLIC_IP} from node ([\w-]+)", status)
        if owners := [host for host in self.hosts if host.name in named]:
            return owners[0]
        raise BenchError(f"{PUBLIC_IP} has no owner: {status}")

    def move_leader(self, host: Host) -> None:
        def attempt() -> None:
            if not self.cluster.metrics(host)[IS_LEADER]:
                self.cluster.cli("operator", "transfer-leader", host.name)
                raise BenchError(f"{host.name} does not lead")

        self.lab.wait_until(attempt)

    def has_left_dns(self, host: Host) -> bool:
        """Asks another host's server for the headless Service. No answer within 200 ms counts as no."""
        question = b"".join(bytes([len(label)]) + label.encode() for label in HEADLESS.split(".")) + b"\0\0\1\0\1"
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.settimeout(0.2)
            client.sendto(b"\0\1\1\0\0\1" + bytes(6) + question, (self.others(host)[0].address, 53))
            try:
                response = client.recv(512)
            except TimeoutError:
                return False
        return [other for other in self.hosts if socket.inet_aton(other.address) in response] == self.others(host)

    @contextlib.contextmanager
    def load(self, targets: dict[str, Target]) -> Iterator[dict[str, list[Attempt]]]:
        """Runs a client for each target during the body. Afterwards, the dictionary has their connections."""
        flags = (f"--rate={RATE}", f"--timeout={TIMEOUT_SECONDS}")
        clients = {
            name: self.lab.start(f"load-{number}", target.client, *target.command(*flags))
            for number, (name, target) in enumerate(targets.items())
        }

        def check_started() -> None:
            if not all(client.log.stat().st_size for client in clients.values()):
                raise BenchError("a client has made no connection")

        self.lab.wait_until(check_started)
        time.sleep(1)
        attempts: dict[str, list[Attempt]] = {}
        yield attempts
        self.lab.stop(*clients.values())
        attempts |= {name: parse_attempts(client.log.read_text()) for name, client in clients.items()}
