"""Records the stored data of an old binary for the compatibility test. Needs root. See README.md."""

import contextlib
import gzip
import io
import json
import os
import re
import socket
import sys
import tarfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from cli.tests.compatibility.record import json_lines
from deploy.harness.arguments import executable, new_parser, require_root
from deploy.harness.cluster import Agent, Cluster
from deploy.harness.launcher import launch
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.objects import Json
from deploy.harness.process import stop, wait_until
from deploy.harness.system import Failure

KINDS = "namespaces,nodes,pods,services,endpoints,endpointslices,addresspools,configmaps,networkpolicies"
# Only the REST API serves stored Events. `get events` derives its own from the history.
EVENT = "/api/v1/namespaces/shop/events/deployed"
# RocksDB's logs and the audit log are not state, and they name paths of the recording machine.
LEFT_OUT = re.compile(r"LOG(\.old\..*)?|audit\.log.*")
# The gRPC and peer addresses end up in the fixtures, so they avoid the ports of a real server.
PORTS = {"grpc": 17400, "peer": 17401, "https": 17443, "dns": 17453, "metrics": 17490}
# Longer than a server's rate limit delays a node's report.
QUIET_SECONDS = 6


def manifest(kind: str, name: str, labels: Json | None = None, **fields: Any) -> Json:
    version = {
        "EndpointSlice": "discovery.k8s.io/v1",
        "AddressPool": "fairlead.io/v1",
        "NetworkPolicy": "networking.k8s.io/v1",
    }.get(kind, "v1")
    metadata = {"name": name, "labels": labels or {}, "annotations": {"example.com/owner": "Zoë"}}
    return {"apiVersion": version, "kind": kind, "metadata": metadata, **fields}


def service(name: str, **spec: Any) -> Json:
    return manifest("Service", name, spec={"ports": [{"name": "http", "port": 80, "targetPort": 8080}], **spec})


def pod(name: str, address: str) -> Json:
    container = {"name": "main", "image": "web:1", "ports": [{"name": "http", "containerPort": 8080}]}
    spec = {"nodeName": "node-1", "containers": [container]}
    return manifest("Pod", name, {"app": "web"}, spec=spec, status={"podIP": address})


def initial_objects() -> list[Json]:
    web = {"app": "web"}
    ports = [{"name": "http", "port": 8080}]
    dns_ports = [{"name": "udp", "port": 53, "protocol": "UDP"}, {"name": "tcp", "port": 53, "targetPort": "http"}]
    clients = [{"podSelector": {"matchLabels": web}}, {"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.8/29"]}}]
    return [
        pod("web-1", "10.244.0.11"),
        pod("web-2", "10.244.0.12"),
        service("web", selector=web),
        service("sticky", selector=web, sessionAffinity="ClientIP", clusterIP="10.96.0.50", ports=dns_ports),
        service("public", selector=web, type="NodePort", externalTrafficPolicy="Local"),
        service("headless", selector=web, clusterIP="None"),
        service("alias", type="ExternalName", externalName="db.example.com"),
        service("legacy"),
        manifest("Endpoints", "legacy", subsets=[{"addresses": [{"ip": "192.0.2.10"}], "ports": ports}]),
        service("manual"),
        manifest(
            "EndpointSlice",
            "manual-1",
            {"kubernetes.io/service-name": "manual"},
            addressType="IPv4",
            ports=ports,
            endpoints=[{"addresses": ["192.0.2.20"]}, {"addresses": ["192.0.2.21"], "conditions": {"ready": False}}],
        ),
        service("deleted", selector=web),
        manifest("AddressPool", "lan", spec={"addresses": ["192.0.2.200-192.0.2.210"]}),
        service("balanced", selector=web, type="LoadBalancer"),
        manifest("ConfigMap", "settings", data={"greeting": "Grüezi"}),
        manifest("NetworkPolicy", "web", spec={"podSelector": {"matchLabels": web}, "ingress": [{"from": clients}]}),
        # The server deletes an Event an hour after its last occurrence, so this one is dated far in the future.
        manifest(
            "Event",
            "deployed",
            involvedObject={"kind": "Service", "namespace": "shop", "name": "web"},
            reason="Deployed",
            message="Version 1 is live",
            type="Normal",
            lastTimestamp="2200-01-01T00:00:00Z",
        ),
    ]


class Recording:
    """One server and two agents of the old binary. They share a network namespace, and listen on `address`."""

    def __init__(self, binary: Path, address: str) -> None:
        server, first, second = (Host.create(name, current=True) for name in ("n1", "node-1", "node-2"))
        server.ip = first.ip = {4: address}
        # A LAN for the owner of the LoadBalancer address.
        lan = ("link add lan up type veth peer name switch", "address add 192.0.2.2/24 dev lan", "link set switch up")
        second.configure(*lan)
        self.cluster = Cluster(server, [server], ["--dns-upstream=none"], binary=binary, insecure=True, ports=PORTS)
        # The nodes must not become NotReady while a test compares the objects.
        common = ["--systemd=off", "--container-socket=off", "--grace-seconds=3600"]
        flags = [*common, "--node-ip=192.0.2.1", "--node-labels=rack=a"]
        self.agent = Agent(self.cluster, first, "dry-run", *flags, with_metrics=True)
        # Only an agent with a real data plane can own an address.
        flags = [*common, "--node-ip=192.0.2.2", "--host-network=off", "--host-firewall=off", "--host-monitor=off"]
        self._owner = Agent(self.cluster, second, "nftables", *flags, "--listen-dns=off")

    def json(self, *arguments: str) -> Any:
        return json.loads(self.cluster.cli(*arguments, "-o", "json").stdout)

    def agent_revision(self, at_least: int) -> int:
        if (revision := int(self.agent.metrics().get("fairlead_agent_applied_revision", 0))) < at_least:
            raise Failure(f"the agent has applied revision {revision}, not {at_least}")
        return revision

    def wait_until_nodes_are_quiet(self) -> None:
        """An agent reports changes with a delay, which would change its Node after the objects were listed."""
        nodes = None
        for _ in range(10):
            previous, nodes = nodes, self.json("get", "nodes")["items"]
            if nodes == previous:
                return
            time.sleep(QUIET_SECONDS)
        raise Failure("the nodes keep changing")

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        self.cluster.start()
        agents = (self.agent.start(), self._owner.start())
        wait_until(partial(self.agent_revision, 1))
        yield
        stop(*agents)
        stop(*self.cluster.servers)


def pack(directory: Path, archive: Path) -> None:
    """Writes NAME.tar.gz with the files below NAME. It depends only on their names and contents."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not LEFT_OUT.fullmatch(path.name):
                content = path.read_bytes()
                entry = tarfile.TarInfo(f"{archive.name.removesuffix('.tar.gz')}/{path.relative_to(directory)}")
                entry.size, entry.mode = len(content), 0o600
                tar.addfile(entry, io.BytesIO(content))
    archive.write_bytes(gzip.compress(buffer.getvalue(), mtime=0))


def record(binary: Path, output: Path, storage_format: int, machine_version: int) -> None:
    # RocksDB's files have the host's name, and the client must not find the user's configuration.
    socket.sethostname("localhost")
    os.environ["HOME"] = "/nonexistent"
    recording = Recording(binary, f"127.33.{storage_format}.{machine_version}")
    cluster, cli = recording.cluster, recording.cluster.cli
    with recording.running():
        if recording.json("status")["machineVersion"] != machine_version:
            raise Failure(f"{binary} does not run machine version {machine_version}")
        cli("create", "namespace", "shop")
        cluster.apply(initial_objects(), "-n", "shop")
        cli("wait", "-n", "shop", "--for=condition=Ready", "pod/web-1", "pod/web-2")
        cli("wait", "-n", "shop", "--for=condition=AddressAnnounced", "service/balanced")
    # The restart moves the data above into table files. The writes below stay in the write-ahead log.
    with recording.running():
        cli("label", "-n", "shop", "service", "web", "tier=front")
        cluster.apply([service("web", selector={"app": "web"}, ports=[{"name": "http", "port": 8080}])], "-n", "shop")
        cli("delete", "-n", "shop", "service", "deleted")
        cluster.apply([service("last")], "-n", "default")
        recording.wait_until_nodes_are_quiet()
        last = int(recording.json("get", "service", "last")["metadata"]["resourceVersion"])
        wait_until(partial(recording.agent_revision, last))
        revision = recording.agent_revision(last)
        objects = [*recording.json("get", KINDS, "-A")["items"], cluster.api(EVENT)]
        history = [
            {"object": name, "items": recording.json("history", "-n", "shop", name)["items"]}
            for name in ("service/web", "endpoints/web", "pod/web-1", "service/deleted")
        ]
        cli("snapshot", "save", WORK / "backup")
    output = output / f"format-{storage_format}-v{machine_version}"
    output.mkdir(parents=True, exist_ok=True)
    pack(cluster.servers[0].data, output / "data.tar.gz")
    pack(recording.agent.state, output / "agent.tar.gz")
    (output / "backup").write_bytes((WORK / "backup").read_bytes())
    (output / "objects.json").write_text(json_lines(objects))
    (output / "history.json").write_text(json_lines(history))
    (output / "agent-revision").write_text(f"{revision}\n")


if __name__ == "__main__":
    parser = new_parser(__doc__)
    parser.add_argument("binary", type=executable)
    parser.add_argument("output", type=Path, nargs="?", default=Path(__file__).parent, help="default: this directory")
    storage = "the binary's data directory format and machine version"
    parser.add_argument("--format", type=int, nargs=2, required=True, metavar=("FORMAT", "VERSION"), help=storage)
    arguments = parser.parse_args()
    require_root(parser)
    sys.exit(launch(partial(record, arguments.binary, arguments.output, *arguments.format)))
