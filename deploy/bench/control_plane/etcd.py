"""An etcd cluster on new hosts of the lab."""

import ssl
from functools import partial

from deploy.bench.lib.certificates import issue_certificate
from deploy.bench.lib.lab import Lab
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.process import Process, wait_until
from deploy.harness.rest import client_tls, read_metrics, request


class Etcd:
    """Three members with default settings. With `has_tls`, clients and peers use mutual TLS, as Fairlead's do."""

    def __init__(self, lab: Lab, has_tls: bool = False) -> None:
        name = "etcd-tls" if has_tls else "etcd"
        self.lab, self.scheme = lab, "https" if has_tls else "http"
        self.hosts = [lab.add_host(f"{name}-{number}") for number in (1, 2, 3)]
        self.addresses = [f"{host.address}:2379" for host in self.hosts]
        self.certificates = WORK / name
        self.tls: ssl.SSLContext | None = None
        # The flags of the load generators.
        self.tls_flags: list[str] = []
        if has_tls:
            self.certificates.mkdir()
            issue_certificate(self.certificates, "ca", "/CN=bench-ca")
            ca, identity = self.certificates / "ca.crt", issue_certificate(self.certificates, "client", "/CN=client")
            self.tls, self.tls_flags = client_tls(ca, identity), ["--ca", str(ca), "--identity", str(identity)]
        self.processes = [self.start(host) for host in self.hosts]
        self.wait_until_healthy()

    def start(self, host: Host) -> Process:
        members = ",".join(f"{member.name}={self.scheme}://{member.address}:2380" for member in self.hosts)
        client, peer = f"{self.scheme}://{host.address}:2379", f"{self.scheme}://{host.address}:2380"
        return self.lab.start(
            host.name,
            host,
            *("etcd", "--name", host.name, "--data-dir", WORK / host.name, "--initial-cluster", members),
            *("--listen-client-urls", client, "--advertise-client-urls", client),
            *("--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer),
            *(self.issue_member_certificate(host) if self.tls else []),
        )

    def issue_member_certificate(self, host: Host) -> list[str]:
        """Returns the flags that make the member use it, and require certificates of its clients and peers."""
        both = issue_certificate(self.certificates, host.name, f"/CN={host.name}", f"subjectAltName=IP:{host.address}")
        ca = self.certificates / "ca.crt"
        settings = (f"cert-file={both}", f"key-file={both}", f"trusted-ca-file={ca}", "client-cert-auth")
        return [prefix + setting for prefix in ("--", "--peer-") for setting in settings]

    def wait_until_healthy(self) -> None:
        for address in self.addresses:
            wait_until(partial(request, address, "/health", self.tls))

    def revision(self) -> float:
        members = (read_metrics(address, self.tls) for address in self.addresses)
        return max(metrics["etcd_debugging_mvcc_current_revision"] for metrics in members)
