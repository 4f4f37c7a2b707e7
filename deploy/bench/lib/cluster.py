"""A Fairlead cluster with TLS: its servers and any agents, each on its own host."""

import base64
import http.client
import json
import re
import shutil
import ssl
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import BenchError, Host, Lab, Process, run

METRICS_PORT = 7490
WRITERS = 16
IS_LEADER = "fairlead_raft_is_leader"


def client_tls(ca: Path, identity: Path) -> ssl.SSLContext:
    """`identity` has the client's certificate and its key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    context.load_cert_chain(identity)
    return context


def http_get(address: str, path: str, tls: ssl.SSLContext | None = None) -> str:
    """Returns the body of a successful response from HOST:PORT."""
    connection = (
        http.client.HTTPSConnection(address, timeout=120, context=tls)
        if tls
        else http.client.HTTPConnection(address, timeout=120)
    )
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        text = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise BenchError(f"cannot get {path} from {address}: {error}") from error
    finally:
        connection.close()
    if response.status != http.HTTPStatus.OK:
        raise BenchError(f"cannot get {path} from {address}: status {response.status}: {text[-500:]}")
    return text


def read_metrics(address: str, tls: ssl.SSLContext | None = None) -> dict[str, float]:
    """Returns the sum of each metric's series."""
    sums: dict[str, float] = {}
    for name, value in re.findall(r"^(\w+)(?:{.*})? (\S+)$", http_get(address, "/metrics", tls), re.MULTILINE):
        sums[name] = sums.get(name, 0) + float(value)
    return sums


class Cluster:
    def __init__(self, lab: Lab, name: str, binary: Path, last_flags: Sequence[str] = (), servers: int = 3) -> None:
        """Starts the servers. The last one also gets `last_flags`."""
        self.lab, self.binary = lab, binary
        self.directory = lab.work / name
        self.processes: list[Process] = []
        self.agent_niceness = 0
        self.hosts = [lab.add_host(f"{name}-{number}") for number in range(1, servers + 1)]
        self.addresses = ",".join(f"{host.address}:7400" for host in self.hosts)
        run(binary, "--server", self.addresses, "cert", "init", self.directory)
        self.ca, self.identity = self.directory / "admin-ca.pem", self.directory / "admin.pem"
        self.write_admin_files()
        self.tls = client_tls(self.ca, self.identity)
        for host in self.hosts:
            shutil.copytree(self.directory / "ca", self.directory / host.name / "pki/ca")
            self.start_server(host, *(last_flags if host is self.hosts[-1] else ()))
        lab.wait_until(lambda: self.cli("get", "namespace", "default"))
        self.kubeconfig = self.directory / "kubeconfig.yaml"
        self.kubeconfig.write_text(self.cli("kubeconfig"))

    def start(self, host: Host, *arguments: str | Path, niceness: int = 0) -> Process:
        # A variable instead of the flag, because a baseline may be older than forwarding.
        prefix = ("nice", "-n", str(niceness), "env", "FAIRLEAD_DNS_UPSTREAM=none")
        process = self.lab.start(host.name, host, *prefix, self.binary, *arguments)
        self.processes.append(process)
        return process

    def start_server(self, host: Host, *flags: str) -> Process:
        members = ",".join(f"{member.name}={member.address}:7401" for member in self.hosts)
        data = self.directory / host.name
        return self.start(host, "server", "--name", host.name, "--data-dir", data, "--initial-cluster", members, *flags)

    def cli(self, *arguments: str, stdin: str = "") -> str:
        return run(self.binary, "--config", self.directory / "admin.yaml", *arguments, stdin=stdin)

    def write_admin_files(self) -> None:
        config = json.loads((self.directory / "admin.yaml").read_text())
        user = config["users"][0]["user"]
        self.identity.write_bytes(
            b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key"))
        )
        self.ca.write_bytes(base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"]))

    def create(self, manifests: list[str]) -> None:
        shares = ["\n---\n".join(manifests[writer::WRITERS]) for writer in range(WRITERS)]
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(lambda share: self.cli("create", "-f", "-", stdin=share), shares))

    def metrics(self, host: Host) -> dict[str, float]:
        """Reads the metrics of a server or, without TLS, of an agent."""
        return read_metrics(f"{host.address}:{METRICS_PORT}", self.tls if host in self.hosts else None)

    def start_agent(
        self, host: Host, name: str, *flags: str, mode: str = "nftables", workloads: Path | None = None
    ) -> Process:
        """Starts an agent that discovers only the workload files in `workloads`."""
        token = self.directory / "agent.token"
        if not token.exists():
            token.write_text(self.cli("token", "create"))
        return self.start(
            host,
            *("agent", "--server", self.addresses, "--token-file", token, "--node-name", name, "--mode", mode),
            *("--state-dir", self.directory / name, "--workloads-dir", workloads or self.directory / "no-workloads"),
            *("--systemd", "off", "--container-socket", "off", *flags),
            niceness=self.agent_niceness,
        )
