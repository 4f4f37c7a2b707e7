"""Real Fairlead servers, their agents and the administrator's clients."""

import base64
import functools
import itertools
import json
import shutil
import ssl
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from deploy.harness.namespaces import WORK
from deploy.harness.network import Host, with_port
from deploy.harness.objects import DEFAULT_NAMESPACE, Json, Service, service_manifest, workloads_directory
from deploy.harness.process import Process
from deploy.harness.resolver_files import with_own_resolver
from deploy.harness.rest import client_tls, read_metrics, request
from deploy.harness.sandbox import BINARY
from deploy.harness.system import COMMAND_SECONDS, Failure, Result, run, wait_for

# The administrator's files and the CA, unless a cluster is given another directory.
BOOTSTRAP = WORK / "bootstrap"
PORTS: Mapping[str, int] = {"grpc": 7400, "peer": 7401, "https": 7443, "dns": 53, "metrics": 7490}
AGENT_METRICS_PORT = 7491
IS_LEADER = "fairlead_raft_is_leader"


def state_directory(host: Host) -> Path:
    return WORK / f"{host.name}-state"


class Cluster:
    """A server on each of `hosts`, not yet started. The administrator works on `admin_host`.

    Servers have mutual TLS and their default listeners. With `insecure` they listen only on their address, at `ports`.
    Hosts reach each other in the first of `families`, and Services get all of them.
    """

    command_seconds: float = COMMAND_SECONDS
    # Agents try the first server first, so a test can cut that one off and still administer the cluster.
    administers_through_last = True

    def __init__(
        self,
        admin_host: Host,
        hosts: Sequence[Host],
        flags: Sequence[object] = (),
        *,
        binary: Path = BINARY,
        directory: Path = BOOTSTRAP,
        families: Sequence[int] = (4,),
        insecure: bool = False,
        ports: Mapping[str, int] = PORTS,
        peers_by_name: bool = False,
        own_resolvers: bool = False,
        prefix: Sequence[object] = (),
    ) -> None:
        """`prefix` is a command that runs each server and agent. See `with_own_resolver` for `own_resolvers`."""
        self.host, self.hosts, self.binary, self.directory = admin_host, list(hosts), binary, directory
        self.families, self.ports, self.prefix = families, ports, prefix
        self.ca, self.identity = directory / "admin-ca.pem", directory / "admin.pem"
        self._numbers = itertools.count()
        addresses = [host.ip[families[0]] for host in hosts]
        self.grpc = [with_port(address, ports["grpc"]) for address in addresses]
        step = -1 if self.administers_through_last else 1
        self.address, listed = addresses[::step][0], ",".join(self.grpc[::step])
        self.program = [binary, "--insecure"] if insecure else [binary]
        self.tls = None if insecure else self._create_certificates(listed)
        self._administrator = self.program if insecure else [binary, "--config", directory / "admin.yaml"]
        self.command = [*self._administrator, "--server", listed] if insecure else self._administrator
        members = ",".join(
            f"{host.name}={with_port(host.name if peers_by_name else address, ports['peer'])}"
            for host, address in zip(hosts, addresses, strict=True)
        )
        self.servers = [Server(self, host, ["--initial-cluster", members, *flags], own_resolvers) for host in hosts]

    def start(self, wait: bool = True) -> Self:
        for server in self.servers:
            server.start()
        if wait:
            self.wait_until_ready()
        return self

    def wait_until_ready(self) -> None:
        """Waits until every server answers a read."""

        def ready() -> bool:
            for server in self.servers:
                server.require_running()
            try:
                return all(self.api(DEFAULT_NAMESPACE, address=server.address) for server in self.servers)
            except Failure:
                return False

        wait_for("the servers", ready)

    @functools.cached_property
    def token_file(self) -> Path:
        """A join token for all agents."""
        return self._save("agent.token", "token", "create")

    @functools.cached_property
    def kubeconfig(self) -> Path:
        return self._save("kubeconfig.yaml", "kubeconfig")

    def use_server(self, address: str) -> None:
        """Makes the administrator use one server only."""
        self.address = address
        self.command = [*self._administrator, "--server", with_port(address, self.ports["grpc"])]

    def cli(self, *arguments: object, stdin: str = "", check: bool = True) -> Result:
        return self.host.run(*self.command, *arguments, stdin=stdin, check=check, seconds=self.command_seconds)

    def api(self, path: str, body: object = None, method: str | None = None, address: str | None = None) -> Any:
        """Gets or posts an object. In the user-mode kernel, this is much faster than starting the client."""
        server = with_port(address or self.address, self.ports["https"])
        with self.host.entered():
            return json.loads(request(server, path, self.tls, method or ("POST" if body else "GET"), body))

    def apply(self, manifests: Iterable[Json], *flags: str, check: bool = True) -> Result:
        return self.cli("apply", *flags, "-f", "-", stdin="\n---\n".join(map(json.dumps, manifests)), check=check)

    def create_services(self, *names: str, families: Sequence[int] = (), **spec: object) -> list[Service]:
        """Returns a Service for each name. The server allocates the ClusterIPs unless `spec` has them."""
        families = families or self.families
        services = []
        for name in names:
            node_port = 30080 + next(self._numbers)
            manifest = service_manifest(name, families, nodePort=node_port, **spec)
            addresses = self.api(f"{DEFAULT_NAMESPACE}/services", manifest)["spec"]["clusterIPs"]
            services.append(Service(name, dict(zip(families, addresses, strict=True)), node_port))
        return services

    def program_a_change(self) -> None:
        """Waits until all agents have acknowledged a new revision."""
        name = f"marker-{next(self._numbers)}"
        self.api(f"{DEFAULT_NAMESPACE}/services", service_manifest(name, self.families[:1], type="ClusterIP"))
        self.cli("wait", f"service/{name}", "--for=programmed", "--timeout=90s")

    def endpoints(self, service: Service) -> list[tuple[str, bool]]:
        """Returns (address, ready) for each endpoint of a Service."""
        selector = f"labelSelector=kubernetes.io/service-name%3D{service.name}"
        slices = self.api(f"/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?{selector}")["items"]
        return [
            (endpoint["addresses"][0], endpoint["conditions"]["ready"])
            for item in slices
            for endpoint in item.get("endpoints") or []
        ]

    def condition(self, node: Host, kind: str) -> str | None:
        """Returns the status of a node condition, or None if the node has none of that type."""
        conditions = self.api(f"/api/v1/nodes/{node.name}")["status"].get("conditions", [])
        return next((condition["status"] for condition in conditions if condition["type"] == kind), None)

    def _create_certificates(self, servers: str) -> ssl.SSLContext:
        run(self.binary, "--server", servers, "cert", "init", self.directory)
        config = json.loads((self.directory / "admin.yaml").read_text())
        user = config["users"][0]["user"]
        parts = (base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key"))
        self.identity.write_bytes(b"\n".join(parts))
        self.ca.write_bytes(base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"]))
        return client_tls(self.ca, self.identity)

    def _save(self, name: str, *command: str) -> Path:
        (self.directory / name).write_text(self.cli(*command).stdout)
        return self.directory / name


class Server(Process):
    def __init__(self, cluster: Cluster, host: Host, flags: Sequence[object], own_resolver: bool) -> None:
        self.cluster, self.host = cluster, host
        self.address = host.ip[cluster.families[0]]
        self.data = WORK / f"{host.name}-data"
        command = [*cluster.prefix, *cluster.program, "server", "--name", host.name, "--data-dir", self.data]
        if cluster.tls:
            shutil.copytree(cluster.directory / "ca", self.data / "pki/ca")
        else:
            command += [f"--listen-{name}={with_port(self.address, port)}" for name, port in cluster.ports.items()]
        command = with_own_resolver(host, *command) if own_resolver else host.command(*command)
        super().__init__(f"server-{host.name}", *command)
        self.flags = [*flags]

    def metrics(self) -> dict[str, float]:
        with self.host.entered():
            return read_metrics(with_port(self.address, self.cluster.ports["metrics"]), self.cluster.tls)


class Agent(Process):
    """The agent of `host`, not yet started.

    Its node is named `node` or after the host, and its directories are in WORK. With `default_paths`, it finds its name
    and its directories as an installed agent does. `with_metrics` makes `metrics` work.
    """

    def __init__(
        self,
        cluster: Cluster,
        host: Host,
        mode: str,
        *flags: object,
        node: str | None = None,
        workloads: Path | None = None,
        default_paths: bool = False,
        with_metrics: bool = False,
        niceness: int = 0,
    ) -> None:
        self.cluster, self.host, self.state = cluster, host, state_directory(host)
        command = [*cluster.prefix, *cluster.program, "--server", ",".join(cluster.grpc), "agent", "--mode", mode]
        if niceness:
            command = ["nice", "-n", niceness, *command]
        if cluster.tls:
            command += ["--token-file", cluster.token_file]
        if not default_paths:
            command += ["--node-name", node or host.name, "--state-dir", self.state]
        if workloads or not default_paths:
            command += ["--workloads-dir", workloads or workloads_directory(host)]
        if with_metrics:
            command += ["--listen-metrics", with_port(host.address, AGENT_METRICS_PORT)]
        super().__init__(f"agent-{host.name}", *host.command(*command))
        self.flags = [*flags]

    def restart(self, *extra_flags: object) -> None:
        """Returns when the new agent has programmed a change."""
        self.stop()
        self.start(*extra_flags)
        self.cluster.program_a_change()

    def standby(self) -> Process:
        """Returns this agent's standby process for DNS, not yet started."""
        return Process(f"standby-{self.host.name}", *self.command, *self.flags, "dns-standby")

    def cleanup(self) -> Result:
        return self.host.run(self.cluster.binary, "agent", "cleanup", "--state-dir", self.state, check=False)

    def metrics(self) -> dict[str, float]:
        with self.host.entered():
            return read_metrics(with_port(self.host.address, AGENT_METRICS_PORT))
