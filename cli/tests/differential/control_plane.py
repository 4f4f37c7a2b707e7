"""Runs etcd, kube-apiserver and kube-controller-manager on loopback, to record their answers."""

import json
import secrets
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from cli.tests.differential.case import Server, Session
from deploy.harness.system import poll, wait_for

GATES = "--feature-gates=StrictIPCIDRValidation=true,RelaxedServiceNameValidation=true"
CONTROLLERS = (
    "endpoints-controller,endpointslice-controller,endpointslice-mirroring-controller,garbage-collector-controller"
)
START_SECONDS = 600


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def wait_until_ready(server: Server, process: subprocess.Popen[bytes], log: Path) -> None:
    def is_ready() -> bool:
        with suppress(OSError):
            return Session(server, "default").call("GET", "/readyz").ok
        return False

    poll(lambda: process.poll() is None and not is_ready(), START_SECONDS)
    if not is_ready():
        raise RuntimeError(f"kube-apiserver did not become ready:\n{log.read_text()[-3000:]}")


def kubeconfig(server: Server) -> str:
    config = {
        "clusters": [{"name": "test", "cluster": {"server": server.url, "certificate-authority": server.ca_file}}],
        "users": [{"name": "test", "user": {"token": server.token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    return json.dumps({"apiVersion": "v1", "kind": "Config", "current-context": "test", **config})


@contextmanager
def kubernetes(programs: Path, service_cidrs: str) -> Iterator[Server]:
    """Starts the Kubernetes programs in the directory `programs`, and etcd from PATH."""
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fairlead-differential-")))

        def start(program: Path, *flags: str) -> subprocess.Popen[bytes]:
            log = stack.enter_context((work / f"{program.name}.log").open("w"))
            process = stack.enter_context(subprocess.Popen([program, *flags], stdout=log, stderr=log, cwd=work))
            stack.callback(process.kill)
            return process

        certificate = ["openssl", "req", "-x509", "-noenc", "-subj", "/CN=apiserver", "-newkey", "rsa:2048"]
        certificate += ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", "tls.key", "-out", "tls.crt"]
        subprocess.run(certificate, cwd=work, check=True, capture_output=True)
        etcd, peer, port = f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}", free_port()
        server = Server(f"https://127.0.0.1:{port}", True, secrets.token_hex(16), str(work / "tls.crt"))
        (work / "tokens.csv").write_text(f"{server.token},admin,admin,system:masters\n")
        (work / "kubeconfig").write_text(kubeconfig(server))
        start(
            Path("etcd"),
            *(f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peer}"),
            *(f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}"),
        )
        apiserver = start(
            programs / "kube-apiserver",
            *(f"--etcd-servers={etcd}", f"--secure-port={port}", f"--service-cluster-ip-range={service_cidrs}", GATES),
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
            *("--tls-cert-file=tls.crt", "--tls-private-key-file=tls.key", "--token-auth-file=tokens.csv"),
            *("--service-account-key-file=tls.key", "--service-account-signing-key-file=tls.key"),
            *("--service-account-issuer=https://kubernetes.default.svc", "--disable-admission-plugins=ServiceAccount"),
        )
        wait_until_ready(server, apiserver, work / "kube-apiserver.log")
        start(
            programs / "kube-controller-manager",
            *("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0", f"--controllers={CONTROLLERS}"),
            *("--kube-api-qps=2000", "--kube-api-burst=2000", GATES),
        )
        wait_for_controllers(Session(server, "default"))
        yield server


def wait_for_controllers(session: Session) -> None:
    service = {"metadata": {"name": "ready"}, "spec": {"clusterIP": "None", "selector": {"app": "ready"}}}
    session.must("POST", "services", service)
    wait_for("an EndpointSlice", lambda: session.must("GET", "endpointslices")["items"], START_SECONDS)
