"""A real Fairlead server, its agents and the command-line client."""

import http.client
import itertools
import json
from dataclasses import dataclass
from pathlib import Path

from network import Subnet, with_port
from sandbox import BINARY, WORK
from system import COMMAND_SECONDS, Failure, spawn, stop, wait_for
from traffic import PROTOCOLS

SERVICE_RANGE = Subnet("10.96.0.0/12", "fd00:96::/112")
EXTERNAL_RANGE = Subnet("192.0.2.0/24", "2001:db8:e::/64")
SERVICE_PORT = 80
DEFAULT_NAMESPACE = "/api/v1/namespaces/default"


@dataclass
class Service:
    name: str
    cluster_ip: dict
    node_port: int


def service_manifest(name, families, **spec):
    """A NodePort Service for the pods with the label app=NAME and the ports `tcp` and `udp`."""
    ports = [{"name": p.lower(), "protocol": p, "port": SERVICE_PORT, "targetPort": p.lower()} for p in PROTOCOLS]
    if "nodePort" in spec:
        node_port = spec.pop("nodePort")
        ports = [{**port, "nodePort": node_port} for port in ports]
    defaults = {
        "type": "NodePort",
        "selector": {"app": name},
        "ports": ports,
        "ipFamilies": [f"IPv{family}" for family in families],
        "ipFamilyPolicy": "RequireDualStack" if len(families) == 2 else "SingleStack",
    }
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": defaults | spec}


class Agent:
    def __init__(self, cluster, host, flags):
        self.cluster = cluster
        self.host = host
        self.flags = flags
        self.process = None

    def start(self, *extra_flags):
        flags = ["--node-name", self.host.name, "--mode", self._mode(), *self.flags, *extra_flags]
        flags += ["--state-dir", self._state(), "--workloads-dir", workloads_directory(self.host)]
        self.process = spawn(*self._enter(), *self.cluster.command, "agent", *flags, log=WORK / f"{self.host.name}.log")

    def stop(self):
        process, self.process = self.process, None
        if process.poll() is not None:
            raise Failure(f"the agent of {self.host.name} exited by itself with {process.returncode}")
        if not stop(process):
            raise Failure(f"the agent of {self.host.name} ignored SIGTERM")

    def restart(self, *extra_flags):
        """Returns when the new agent has programmed a change."""
        self.stop()
        self.start(*extra_flags)
        self.cluster.program_a_change()

    def cleanup(self):
        return self.host.run(BINARY, "agent", "cleanup", "--state-dir", self._state(), check=False)

    def _mode(self):
        # Profiles change only n1, so only n1 needs IPVS.
        return "iptables" if self.cluster.mode == "ipvs" and self.host.name != "n1" else self.cluster.mode

    def _state(self):
        return WORK / f"{self.host.name}-state"

    def _enter(self):
        # n1 is the sandbox's own network namespace. Other hosts need a /sys of their own.
        return [] if self.host.name == "n1" else ["ip", "netns", "exec", self.host.name]


def workloads_directory(host):
    directory = WORK / f"{host.name}-workloads"
    directory.mkdir(exist_ok=True)
    return directory


def write_workload(host, name, port, app=None):
    workload = {
        "apiVersion": "fairlead.io/v1",
        "kind": "Workload",
        "name": name,
        "labels": {"app": app or name},
        "ports": [{"name": protocol.lower(), "port": port, "protocol": protocol} for protocol in PROTOCOLS],
    }
    temporary = Path(WORK, "workload.new")
    temporary.write_text(json.dumps(workload))
    temporary.rename(workloads_directory(host) / f"{name}.json")


class Cluster:
    """One server on `host`. The first family is the one in which agents reach it."""

    def __init__(self, host, mode, families):
        self.host = host
        self.mode = mode
        self.families = families
        self.address = host.ip[families[0]]
        self.command = [BINARY, "--insecure", "--server", with_port(self.address, 7400)]
        self._numbers = itertools.count()
        ports = {"grpc": 7400, "peer": 7401, "https": 7443, "dns": 53, "metrics": 7490}
        flags = [f"--listen-{name}={with_port(self.address, port)}" for name, port in ports.items()]
        for flag, subnet in (("--service-cidr", SERVICE_RANGE), ("--external-ip-cidrs", EXTERNAL_RANGE)):
            flags += [flag, ",".join(str(subnet.cidr[family]) for family in families)]
        with host.entered():
            self.server = spawn(
                BINARY, "--insecure", "server", "--name=s1", "--data-dir", WORK / "s1", *flags, log=WORK / "server.log"
            )

    def wait_until_ready(self):
        def ready():
            if self.server.poll() is not None:
                raise Failure(f"the server exited with {self.server.returncode}")
            try:
                return self.api(DEFAULT_NAMESPACE)
            except (OSError, Failure):
                return None

        wait_for("the server", ready)

    def cli(self, *arguments, **options):
        return self.host.run(*self.command, *arguments, **options)

    def api(self, path, body=None):
        """Gets or posts an object. In the user-mode kernel, this is much faster than starting the client."""
        connection = http.client.HTTPConnection(self.address, 7443, timeout=COMMAND_SECONDS)
        try:
            with self.host.entered():
                connection.connect()
            method = "POST" if body else "GET"
            connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status >= 300:
            raise Failure(f"{method} {path}: {response.status} {text}")
        return json.loads(text)

    def apply(self, manifests, **options):
        return self.cli("apply", "-f", "-", stdin="\n---\n".join(map(json.dumps, manifests)), **options)

    def create_services(self, *names, families=None, **spec):
        """Returns a Service for each name. The server allocates the ClusterIPs unless `spec` has them."""
        families = families or self.families
        services = []
        for name in names:
            node_port = 30080 + next(self._numbers)
            manifest = service_manifest(name, families, nodePort=node_port, **spec)
            addresses = self.api(f"{DEFAULT_NAMESPACE}/services", manifest)["spec"]["clusterIPs"]
            services.append(Service(name, dict(zip(families, addresses, strict=True)), node_port))
        return services

    def program_a_change(self):
        """Waits until both agents have acknowledged a new revision."""
        name = f"marker-{next(self._numbers)}"
        self.api(f"{DEFAULT_NAMESPACE}/services", service_manifest(name, self.families[:1], type="ClusterIP"))
        self.cli("wait", f"service/{name}", "--for=programmed", "--timeout=90s")

    def endpoints(self, service):
        """Returns (address, ready) for each endpoint of a Service."""
        selector = f"labelSelector=kubernetes.io/service-name%3D{service.name}"
        slices = self.api(f"/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?{selector}")["items"]
        return [
            (endpoint["addresses"][0], endpoint["conditions"]["ready"])
            for item in slices
            for endpoint in item.get("endpoints") or []
        ]

    def condition(self, node, kind):
        """Returns the status of a node condition, or None if the node has none of that type."""
        conditions = self.api(f"/api/v1/nodes/{node.name}")["status"].get("conditions", [])
        return next((condition["status"] for condition in conditions if condition["type"] == kind), None)
