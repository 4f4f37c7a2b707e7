#!/usr/bin/env python3
"""Records the fixtures of the compatibility test with an old binary. See README.md."""

import argparse
import gzip
import io
import json
import re
import subprocess
import tarfile
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Json = dict[str, Any]

KINDS = "namespaces,nodes,pods,services,endpoints,endpointslices,addresspools,configmaps"
# Only the REST API serves stored Events. `get events` derives its own from the history.
EVENT = "/api/v1/namespaces/shop/events/deployed"
# RocksDB's logs and the audit log are not state, and they name paths of the recording machine.
LEFT_OUT = re.compile(r"LOG(\.old\..*)?|audit\.log.*")
# FAIRLEAD_* variables would change the flags' values and the help.
ENVIRONMENT = {"HOME": "/nonexistent", "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}


def manifest(kind: str, name: str, labels: Json | None = None, **fields: Any) -> Json:
    version = {"EndpointSlice": "discovery.k8s.io/v1", "AddressPool": "fairlead.io/v1"}.get(kind, "v1")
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


def run(binary: Path, *arguments: str, stdin: str = "") -> str:
    command = [str(binary), *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, encoding="utf-8", env=ENVIRONMENT, check=False)
    if done.returncode != 0:
        raise OSError(f"{' '.join(arguments)}: {done.stdout}{done.stderr}")
    return done.stdout


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    last_error = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError as error:
            last_error = error
        time.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {what}") from last_error


class Cluster:
    """One server and two agents of the old binary."""

    def __init__(self, binary: Path, directory: Path, address: str) -> None:
        self.binary, self.directory, self.address = binary, directory, address

    def cli(self, *arguments: str, stdin: str = "") -> str:
        return run(self.binary, "--insecure", "--server", f"{self.address}:17400", *arguments, stdin=stdin)

    def json(self, *arguments: str) -> Any:
        return json.loads(self.cli(*arguments, "-o", "json"))

    def apply(self, namespace: str, objects: list[Json]) -> None:
        self.cli("apply", "-n", namespace, "-f", "-", stdin="\n---\n".join(map(json.dumps, objects)))

    def http(self, port: int, path: str) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address}:{port}{path}", timeout=5) as response:
            return str(response.read(), "utf-8")

    def agent_revision(self) -> int:
        found = re.search(r"^fairlead_agent_applied_revision (\d+)", self.http(17491, "/metrics"), re.MULTILINE)
        return int(found[1]) if found else 0

    @contextmanager
    def daemon(self, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        command = [str(self.binary), "--insecure", *arguments]
        with subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT) as process:
            try:
                yield process
            finally:
                process.terminate()

    @contextmanager
    def server(self) -> Iterator[subprocess.Popen[bytes]]:
        # The gRPC and peer addresses end up in the fixtures, so they avoid the ports of a real server.
        ports = {"grpc": 17400, "peer": 17401, "https": 17443, "dns": 17453, "metrics": 17490}
        flags = [f"--listen-{name}={self.address}:{port}" for name, port in ports.items()]
        flags += ["--name=n1", "--data-dir=data", f"--initial-cluster=n1={self.address}:17401", "--dns-upstream=none"]
        with self.daemon("server", *flags) as process:
            wait_for("the server", lambda: self.cli("get", "namespace", "default"))
            yield process

    @contextmanager
    def agents(self) -> Iterator[None]:
        common = [f"--server={self.address}:17400", "--systemd=off", "--container-socket=off"]
        # The nodes must not become NotReady while a test compares the objects.
        common += ["--workloads-dir=workloads", "--grace-seconds=3600"]
        recorded = ["--mode=dry-run", "--node-name=node-1", "--node-ip=192.0.2.1", "--node-labels=rack=a"]
        recorded += [f"--listen-metrics={self.address}:17491", "--state-dir=agent"]
        # Only an agent with a real data plane can own an address.
        owner = ["--mode=nftables", "--node-name=node-2", "--node-ip=192.0.2.2", "--state-dir=owner"]
        owner += ["--host-network=off", "--host-firewall=off", "--host-monitor=off", "--listen-dns=off"]
        with self.daemon("agent", *common, *recorded), self.daemon("agent", *common, *owner):
            wait_for("the agent", self.agent_revision)
            yield


def create_network() -> None:
    """Sets up a new network namespace, with a LAN for the owner of the LoadBalancer address."""
    ip = Path("ip")
    if [link["ifname"] for link in json.loads(run(ip, "-json", "link")) if "UP" in link["flags"]]:
        raise OSError("record stored data in a new network namespace; see README.md")
    commands = ["link add lan type veth peer name switch", "address add 192.0.2.2/24 dev lan"]
    for command in [*commands, *(f"link set {link} up" for link in ("lo", "lan", "switch"))]:
        run(ip, *command.split())


def pack(directory: Path, archive: Path) -> None:
    """Writes an archive that depends only on the names and contents of the files."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        for path in sorted(directory.rglob("*")):
            if path.is_file() and not LEFT_OUT.fullmatch(path.name):
                content = path.read_bytes()
                entry = tarfile.TarInfo(str(path.relative_to(directory.parent)))
                entry.size, entry.mode = len(content), 0o600
                tar.addfile(entry, io.BytesIO(content))
    archive.write_bytes(gzip.compress(buffer.getvalue(), mtime=0))


def json_lines(values: list[Json]) -> str:
    """Formats a JSON array with one element per line."""
    return "[\n" + ",\n".join(json.dumps(value) for value in values) + "\n]\n"


def record_storage(binary: Path, output: Path, storage_format: int, machine_version: int) -> None:
    create_network()
    output.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        cluster = Cluster(binary, Path(temporary), f"127.33.{storage_format}.{machine_version}")
        (cluster.directory / "workloads").mkdir()
        with cluster.server(), cluster.agents():
            if cluster.json("status")["machineVersion"] != machine_version:
                raise ValueError(f"{binary} does not run machine version {machine_version}")
            cluster.cli("create", "namespace", "shop")
            cluster.apply("shop", initial_objects())
            cluster.cli("wait", "-n", "shop", "--for=condition=Ready", "pod/web-1", "pod/web-2")
            cluster.cli("wait", "-n", "shop", "--for=condition=AddressAnnounced", "service/balanced")
        # The restart moves the data above into table files. The writes below stay in the write-ahead log.
        with cluster.server(), cluster.agents():
            cluster.cli("label", "-n", "shop", "service", "web", "tier=front")
            cluster.apply("shop", [service("web", selector={"app": "web"}, ports=[{"name": "http", "port": 8080}])])
            cluster.cli("delete", "-n", "shop", "service", "deleted")
            cluster.apply("default", [service("last")])
            last = int(cluster.json("get", "service", "last")["metadata"]["resourceVersion"])
            wait_for("the agent to catch up", lambda: cluster.agent_revision() >= last)
            revision = cluster.agent_revision()
            objects = [*cluster.json("get", KINDS, "-A")["items"], json.loads(cluster.http(17443, EVENT))]
            history = [
                {"object": name, "items": cluster.json("history", "-n", "shop", name)["items"]}
                for name in ("service/web", "endpoints/web", "pod/web-1", "service/deleted")
            ]
            cluster.cli("snapshot", "save", str(cluster.directory / "backup"))
        pack(cluster.directory / "data", output / "data.tar.gz")
        pack(cluster.directory / "agent", output / "agent.tar.gz")
        (output / "backup").write_bytes((cluster.directory / "backup").read_bytes())
    (output / "objects.json").write_text(json_lines(objects))
    (output / "history.json").write_text(json_lines(history))
    (output / "agent-revision").write_text(f"{revision}\n")


def parse_flag(heading: str, body: str) -> Json:
    """Parses one option of the long help, such as `-o, --output <FORMAT>` and the text below it."""
    found = re.fullmatch(r"(?:(-\w), )?(--[\w-]+|-\w)(.*)", heading)
    if not found:
        raise ValueError(f"cannot parse the option {heading!r}")
    short, name, value = found.groups()
    flag: Json = {"flag": name, "value": re.sub(r"<[^>]*>", "VALUE", value.strip())}
    text = " ".join(body.split())
    variables = re.findall(r"\[env: (\w+)", text)
    values = re.findall(r"^ +- ([\w-]+)(?::|$)", body.partition("Possible values:")[2], re.MULTILINE)
    for listed in re.findall(r"\[possible values: ([^]]*)\]", text):
        values += listed.split(", ")
    # A default such as "the host's name", "--port" or "none" is a description, which may be reworded.
    defaults = re.findall(r"\[default: (?!--)(\S+)\]", text)
    defaults = [default for default in defaults if default != "none" or default in values]
    optional = {"short": short, "env": "".join(variables[-1:]), "default": "".join(defaults[-1:]), "values": values}
    return flag | {key: content for key, content in optional.items() if content}


def read_flags(binary: Path, path: tuple[str, ...] = ()) -> Iterator[Json]:
    """Yields the flags of a command and of its subcommands. The test also uses this for the current binary."""
    text = run(binary, *path, "--help")
    for title, section in re.findall(r"^(\S.*):\n((?:(?: .*)?\n)*)", text, re.MULTILINE):
        if title == "Commands":
            for name in re.findall(r"^  (\S+)", section, re.MULTILINE):
                if name != "help":
                    yield from read_flags(binary, (*path, name))
        elif title.lower().endswith("options"):
            # The help text follows the option on the same line or on lines that are indented further.
            option = r"^ {2,6}(-\S+(?: \S+)*)(.*\n(?:(?: {7}.*)?\n)*)"
            for heading, body in re.findall(option, section, re.MULTILINE):
                yield {"command": " ".join(("fairlead", *path)), **parse_flag(heading, body)}


def record_release(binary: Path, output: Path, descriptors: Path) -> None:
    content = descriptors.read_bytes()
    if content not in binary.read_bytes():
        raise ValueError(f"{descriptors} is not the descriptor set that {binary} embeds")
    output.mkdir(parents=True, exist_ok=True)
    (output / "descriptors.bin.gz").write_bytes(gzip.compress(content, mtime=0))
    (output / "flags.json.gz").write_bytes(gzip.compress(json_lines(list(read_flags(binary))).encode(), mtime=0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("output", type=Path, nargs="?", default=Path(__file__).parent, help="default: this directory")
    storage = "record stored data; the binary's data directory format and machine version"
    parser.add_argument("--format", type=int, nargs=2, metavar=("FORMAT", "VERSION"), help=storage)
    parser.add_argument("--release", nargs=2, metavar=("VERSION", "DESCRIPTORS"), help="record flags and descriptors")
    parser.add_argument("--print-flags", action="store_true", help="print the binary's flags as JSON")
    arguments = parser.parse_args()
    if not (arguments.format or arguments.release or arguments.print_flags):
        parser.error("pass --format, --release or --print-flags")
    binary = arguments.binary.resolve()
    if arguments.format:
        storage_format, machine_version = arguments.format
        output = arguments.output / f"format-{storage_format}-v{machine_version}"
        record_storage(binary, output, storage_format, machine_version)
    if arguments.release:
        version, descriptors = arguments.release
        record_release(binary, arguments.output / version, Path(descriptors))
    if arguments.print_flags:
        print(json_lines(list(read_flags(binary))), end="")


if __name__ == "__main__":
    main()
