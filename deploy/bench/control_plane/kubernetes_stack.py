"""Kubernetes as a provider of Services: three etcd members, kube-apiserver, the controller manager and kube-proxy."""

import json
from functools import partial
from pathlib import Path

from deploy.bench.control_plane.etcd import Etcd
from deploy.bench.control_plane.objects import NODE
from deploy.bench.control_plane.stack import Bench, Stack
from deploy.bench.lib.certificates import issue_certificate
from deploy.harness.downloads import conda_program
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.process import Process, wait_until
from deploy.harness.rest import request

# At the default of 20 requests per second, the controllers alone would need minutes for 5,000 Services.
CONTROLLER_RATE = ("--kube-api-qps=2000", "--kube-api-burst=2000")
# Without a kubelet, this controller would mark the node and its pods as not ready.
CONTROLLERS = "--controllers=*,-node-lifecycle-controller"


def kubeconfig(server: str, ca: Path, identity: Path) -> str:
    user = {"client-certificate": str(identity), "client-key": str(identity)}
    cluster = {"server": f"https://{server}", "certificate-authority": str(ca)}
    config = {
        "clusters": [{"name": "bench", "cluster": cluster}],
        "users": [{"name": "bench", "user": user}],
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
    }
    return json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "bench", **config})


class KubernetesStack(Stack):
    # The pause lets kube-proxy's limit of one sync per second lapse, so that it delays no measured change.
    quiet_seconds, pause_ms = 1, 1500

    def __init__(self, bench: Bench) -> None:
        lab, directory = bench.lab, WORK / "kubernetes"
        directory.mkdir()
        etcd = Etcd(lab)
        host = lab.add_host("kube-apiserver")
        issue_certificate(directory, "ca", "/CN=bench-ca")
        serving = issue_certificate(directory, "serving", "/CN=apiserver", f"subjectAltName=IP:{host.address}")
        # Members of this group are exempt from RBAC and from API Priority and Fairness.
        identity = issue_certificate(directory, "admin", "/O=system:masters/CN=admin")
        ca, server = directory / "ca.crt", f"{host.address}:6443"
        super().__init__(bench, "kubernetes", [server], ca, identity)
        config = directory / "kubeconfig.json"
        config.write_text(kubeconfig(server, ca, identity))
        self.kubeconfig_flag = f"--kubeconfig={config}"
        apiserver = self.start(
            "kube-apiserver",
            host,
            "--etcd-servers=" + ",".join(f"http://{address}" for address in etcd.addresses),
            *(f"--tls-cert-file={serving}", f"--tls-private-key-file={serving}", f"--client-ca-file={ca}"),
            *(f"--service-account-key-file={serving}", f"--service-account-signing-key-file={serving}"),
            *("--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.96.0.0/12"),
            "--authorization-mode=Node,RBAC",
        )
        wait_until(partial(request, server, "/readyz", self.tls))
        flags = (self.kubeconfig_flag, "--leader-elect=false", CONTROLLERS, *CONTROLLER_RATE)
        controllers = self.start("kube-controller-manager", lab.add_host("controllers"), *flags)
        self._control_plane = [*etcd.processes, apiserver, controllers]
        # Pods are rejected until the controller has created this.
        wait_until(partial(self.get, "/api/v1/namespaces/default/serviceaccounts/default"))

    def start(self, program: str, host: Host, *flags: str) -> Process:
        return self.lab.start(program, host, conda_program("kubernetes", program), *flags)

    @property
    def control_plane(self) -> list[Process]:
        return self._control_plane

    def start_proxy(self) -> None:
        flags = ("--proxy-mode=nftables", f"--hostname-override={NODE}", self.kubeconfig_flag)
        # The size of the conntrack table belongs to the whole machine, so kube-proxy must not change it.
        self.proxy = self.start("kube-proxy", self.node, *flags, "--conntrack-max-per-core=0")
