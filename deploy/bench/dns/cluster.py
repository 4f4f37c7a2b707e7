"""A Fairlead cluster with TLS: three servers and any agents, each on its own host."""

import base64
import http.client
import json
import re
import shutil
import ssl
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import BenchError, Host, Lab, Process, run
from measure import Resolver

NODE_LOCAL_ADDRESS = "169.254.74.53"
METRICS_PORT = 7490
WRITERS = 16
LOCAL = ["--dns-consistency", "local"]
STALE_READS = "fairlead_dns_stale_reads_total"
IS_LEADER = "fairlead_raft_is_leader"


class Cluster:
    def __init__(self, lab: Lab, name: str, binary: Path, local_server: bool) -> None:
        """Starts the servers. With `local_server`, the third one answers DNS without the read barrier."""
        self.lab, self.binary = lab, binary
        self.directory = lab.work / name
        self.processes: list[Process] = []
        self.hosts = [lab.add_host(f"{name}-{number}") for number in (1, 2, 3)]
        self.addresses = ",".join(f"{host.address}:7400" for host in self.hosts)
        run(binary, "--server", self.addresses, "cert", "init", self.directory)
        self.tls = self.admin_tls()
        members = ",".join(f"{host.name}={host.address}:7401" for host in self.hosts)
        for host in self.hosts:
            data = self.directory / host.name
            shutil.copytree(self.directory / "ca", data / "pki/ca")
            flags = LOCAL if local_server and host is self.hosts[2] else []
            self.start(host, "server", "--name", host.name, "--data-dir", data, "--initial-cluster", members, *flags)
        lab.wait_until(lambda: self.cli("get", "namespace", "default"))
        self.kubeconfig = self.directory / "kubeconfig.yaml"
        self.kubeconfig.write_text(self.cli("kubeconfig"))

    def start(self, host: Host, *arguments: str | Path) -> Process:
        # A variable instead of the flag, because a baseline may be older than forwarding.
        process = self.lab.start(host.name, host, "env", "FAIRLEAD_DNS_UPSTREAM=none", self.binary, *arguments)
        self.processes.append(process)
        return process

    def cli(self, *arguments: str, stdin: str = "") -> str:
        return run(self.binary, "--config", self.directory / "admin.yaml", *arguments, stdin=stdin)

    def admin_tls(self) -> ssl.SSLContext:
        config = json.loads((self.directory / "admin.yaml").read_text())
        user, identity = config["users"][0]["user"], self.directory / "admin.pem"
        identity.write_bytes(
            b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key"))
        )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authority = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"])
        context.load_verify_locations(cadata=authority.decode())
        context.load_cert_chain(identity)
        return context

    def create(self, manifests: list[str]) -> None:
        for process in self.processes:
            process.pin({self.lab.server_core, self.lab.client_core, *self.lab.other_cores})
        shares = ["\n---\n".join(manifests[writer::WRITERS]) for writer in range(WRITERS)]
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(lambda share: self.cli("create", "-f", "-", stdin=share), shares))

    def metrics(self, host: Host) -> dict[str, float]:
        """Returns the sum of each metric's series."""
        if host in self.hosts:
            connection: http.client.HTTPConnection
            connection = http.client.HTTPSConnection(host.address, METRICS_PORT, timeout=30, context=self.tls)
        else:
            connection = http.client.HTTPConnection(host.address, METRICS_PORT, timeout=30)
        try:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise BenchError(f"cannot read the metrics of {host.name}: {error}") from error
        finally:
            connection.close()
        sums: dict[str, float] = {}
        for name, value in re.findall(r"^(\w+)(?:{.*})? (\S+)$", text, re.MULTILINE):
            sums[name] = sums.get(name, 0) + float(value)
        return sums

    def resolver(self, host: Host, address: str, follower: bool = False) -> Resolver:
        def invariants() -> dict[str, float]:
            metrics = self.metrics(host)
            if STALE_READS not in metrics:
                raise BenchError(f"{STALE_READS} is not exported, so stale answers would go unnoticed")
            if follower and metrics[IS_LEADER]:
                raise BenchError("this follower has become the leader")
            return {STALE_READS: metrics[STALE_READS]}

        process = next(process for process in self.processes if process.name == host.name)
        return Resolver(host, address, 53, process, self.processes, invariants)

    def follower(self) -> Resolver:
        """Returns a follower with default flags."""
        host = self.hosts[1] if self.metrics(self.hosts[0])[IS_LEADER] else self.hosts[0]
        return self.resolver(host, host.address, follower=True)

    def local_server(self) -> Resolver:
        return self.resolver(self.hosts[2], self.hosts[2].address)

    def add_agent(self, name: str, local: bool) -> Resolver:
        host = self.lab.add_host(name)
        token = self.directory / f"{name}.token"
        token.write_text(self.cli("token", "create"))
        self.start(
            host,
            *("agent", "--server", self.addresses, "--token-file", token, "--node-name", name, "--mode", "nftables"),
            *("--state-dir", self.directory / name, "--workloads-dir", self.directory / "no-workloads"),
            *("--systemd", "off", "--container-socket", "off", "--listen-metrics", f"{host.address}:{METRICS_PORT}"),
            *(LOCAL if local else []),
        )
        return self.resolver(host, NODE_LOCAL_ADDRESS)
