"""Three hosts with a server, an agent and a backend each, an outside client, and the load."""

import contextlib
import json
import re
import socket
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from deploy.bench.lib.lab import Lab
from deploy.bench.lib.lab_cluster import LabCluster
from deploy.harness.cluster import IS_LEADER, Agent
from deploy.harness.load import Attempt, Load, backend_process, burst
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.objects import save_workload
from deploy.harness.process import Process, wait_until
from deploy.harness.system import Failure

RATE, TIMEOUT_SECONDS = 100, 5
# HAProxy and keepalived use another port of the same process, so that Fairlead learns nothing from their connections.
BACKEND_PORT, PEER_PORT = 8080, 8081
CLUSTER_IP, PUBLIC_IP = "10.96.0.80", "10.0.0.200"
HEADLESS = "headless.default.svc.cluster.local"


@dataclass(frozen=True)
class Target:
    """Where a client runs, and what it connects to."""

    client: Host
    address: str
    port: int

    def check(self, backends: int) -> None:
        """Requires that a burst of connections succeeds and reaches that many backends."""
        attempts = burst(self.client, self.address, self.port, rate=200, seconds=0.2, timeout=1)
        reached = {attempt.backend for attempt in attempts}
        if None in reached or len(reached) != backends:
            raise Failure(f"connections to {self.address}:{self.port} reach {reached}")


def service(name: str, target_port: int = BACKEND_PORT, **spec: object) -> str:
    fields = {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": target_port}], **spec}
    return json.dumps({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": fields})


class Testbed:
    def __init__(self, binary: Path, mode: str) -> None:
        self.lab, self.mode = Lab(), mode
        self.cluster = LabCluster(self.lab, "node", binary).start()
        self.hosts = self.cluster.hosts
        self.client = self.lab.add_host("client")
        # All three hosts have the same workloads.
        self.workloads = WORK / "workloads"
        self.workloads.mkdir()
        save_workload(self.workloads, "web", ports=[BACKEND_PORT])
        self.backends: dict[Host, Process] = {}
        self.agents: dict[Host, Process] = {}
        for host in self.hosts:
            # As Docker leaves a host.
            host.shell("echo 1 > /proc/sys/net/ipv4/ip_forward; iptables -P FORWARD DROP")
            self.backends[host] = backend_process(host, BACKEND_PORT, PEER_PORT).start()
            self.start_agent(host, self.workloads)
        self.cluster.cli("create", "addresspool", "lan", "--addresses", PUBLIC_IP)
        services = [service("web", clusterIP=CLUSTER_IP), service("headless", clusterIP="None")]
        self.create(*services, service("public", type="LoadBalancer"))
        self.wait_until_healthy()

    def create(self, *manifests: str) -> None:
        self.cluster.cli("create", "-f", "-", stdin="\n---\n".join(manifests))

    def start_agent(self, host: Host, workloads: Path | None = None, niceness: int = 0) -> None:
        """Starts an agent with default flags."""
        workloads = workloads or self.cluster.no_workloads
        self.agents[host] = Agent(self.cluster, host, self.mode, workloads=workloads, niceness=niceness).start()

    def wait_until_healthy(self) -> None:
        """Waits until every node uses every backend, so that one trial does not affect the next."""
        for target in (*(Target(host, CLUSTER_IP, 80) for host in self.hosts), Target(self.client, PUBLIC_IP, 80)):
            wait_until(partial(target.check, backends=3))

    def set_link(self, host: Host, up: bool) -> None:
        self.lab.switch.set_links([host], up)

    def pause(self, host: Host, seconds: float, *others: Process) -> None:
        """Stops a host as a hypervisor does: nothing runs, and no frame passes, but its link stays up."""
        processes = [self.agents[host], self.cluster.servers[self.hosts.index(host)], self.backends[host], *others]
        self.lab.switch.set_attached(host, False)
        for process in processes:
            process.freeze()
        time.sleep(seconds)
        self.lab.switch.set_attached(host, True)
        for process in processes:
            process.resume()

    def others(self, host: Host) -> list[Host]:
        return [other for other in self.hosts if other != host]

    def owner(self) -> Host:
        status = self.cluster.cli("get", "service", "public", "-o", "json").stdout
        named = re.findall(rf"{PUBLIC_IP} from node ([\w-]+)", status)
        if owners := [host for host in self.hosts if host.name in named]:
            return owners[0]
        raise Failure(f"{PUBLIC_IP} has no owner: {status}")

    def move_leader(self, host: Host) -> None:
        def attempt() -> None:
            if not self.cluster.servers[self.hosts.index(host)].metrics()[IS_LEADER]:
                self.cluster.cli("operator", "transfer-leader", host.name)
                raise Failure(f"{host.name} does not lead")

        wait_until(attempt)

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
        loads = {name: Load(to.client, to.address, to.port, RATE, TIMEOUT_SECONDS) for name, to in targets.items()}

        def check_started() -> None:
            if not all(load.attempts() for load in loads.values()):
                raise Failure("a client has made no connection")

        wait_until(check_started)
        time.sleep(1)
        attempts: dict[str, list[Attempt]] = {}
        yield attempts
        self.lab.stop(*(load.client for load in loads.values()))
        attempts |= {name: load.attempts() for name, load in loads.items()}
