"""Fairlead's servers and n1's agent, with mutual TLS and the default addresses."""

import base64
import http.client
import itertools
import json
import shutil
import ssl
from pathlib import Path

from cluster import DEFAULT_NAMESPACE, Cluster, workloads_directory
from sandbox import BINARY, WORK
from system import COMMAND_SECONDS, Failure, run, spawn, stop, wait_for

BOOTSTRAP = WORK / "bootstrap"
TOKEN = WORK / "token"


class Daemon:
    def __init__(self, name, *command):
        self.name = name
        self.command = command
        self.process = None

    def start(self, *extra_flags):
        self.process = spawn(*self.command, *extra_flags, log=WORK / f"{self.name}.log")

    def require_running(self):
        if self.process.poll() is not None:
            raise Failure(f"{self.name} exited by itself with {self.process.returncode}")

    def stop(self):
        self.require_running()
        if not stop(self.process):
            raise Failure(f"{self.name} ignored SIGTERM")

    def kill(self):
        self.require_running()
        self.process.kill()
        self.process.wait()


def etc_of(host):
    return WORK / f"{host.name}-etc"


def enter(host):
    """Returns a command prefix for `host`. Only n1 sees the resolver files that a scenario changes."""
    if host.name == "n1":
        return []
    etc = etc_of(host)
    if not etc.exists():
        etc.mkdir()
        for name in ("resolv.conf", "nsswitch.conf", "ld.so.cache"):
            shutil.copy(Path("/etc", name), etc)
        # systemd-resolved's stub is on n1 only.
        if (uplinks := Path("/run/systemd/resolve/resolv.conf")).exists():
            shutil.copy(uplinks, etc)
    Path("/run/systemd").mkdir(exist_ok=True)
    script = f'mount --bind {etc} /etc; mount -t tmpfs tmpfs /run/systemd; exec "$@"'
    return ["ip", "netns", "exec", host.name, "sh", "-ec", script, "sh"]


class Server(Daemon):
    def __init__(self, host, hosts, flags, by_name):
        self.host = host
        self.address = host.ip[4]
        data = WORK / f"{host.name}-data"
        shutil.copytree(BOOTSTRAP / "ca", data / "pki/ca")
        members = ",".join(f"{member.name}={member.name if by_name else member.ip[4]}:7401" for member in hosts)
        flags = ["--name", host.name, "--data-dir", data, "--initial-cluster", members, *flags]
        super().__init__(f"server-{host.name}", *enter(host), BINARY, "server", *flags)


class Servers(Cluster):
    """A server on each of `hosts`. The administrator works on `admin_host` and uses the last server first."""

    def __init__(self, admin_host, hosts, flags, by_name=False):
        self.host = admin_host
        self.families = (4,)
        self.address = hosts[-1].ip[4]
        self.grpc = [f"{host.ip[4]}:7400" for host in hosts]
        self._numbers = itertools.count()
        run(BINARY, "--server", ",".join(reversed(self.grpc)), "cert", "init", BOOTSTRAP)
        self.command = [BINARY, "--config", BOOTSTRAP / "admin.yaml"]
        self._tls = _administrator_tls()
        self.members = [Server(host, hosts, flags, by_name) for host in hosts]
        for member in self.members:
            member.start()

    def wait_until_ready(self):
        def ready():
            for member in self.members:
                member.require_running()
            try:
                return all(self.api(DEFAULT_NAMESPACE, address=member.address) for member in self.members)
            except (OSError, Failure):
                return False

        wait_for("the servers", ready)

    def api(self, path, body=None, method=None, address=None):
        connection = http.client.HTTPSConnection(
            address or self.address, 7443, timeout=COMMAND_SECONDS, context=self._tls
        )
        method = method or ("POST" if body else "GET")
        try:
            with self.host.entered():
                connection.connect()
            connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status >= 300:
            raise Failure(f"{method} {path}: {response.status} {text}")
        return json.loads(text)

    def agent(self, node, mode, flags):
        """Returns the node's agent and its standby process, neither of them started."""
        TOKEN.write_text(self.cli("token", "create").stdout)
        flags = ["--token-file", TOKEN, "--mode", mode, "--workloads-dir", workloads_directory(node), *flags]
        command = [BINARY, "--server", ",".join(self.grpc), "agent", *flags]
        return Daemon("agent", *command), Daemon("standby", *command, "dns-standby")


def _administrator_tls():
    config = json.loads((BOOTSTRAP / "admin.yaml").read_text())
    user = config["users"][0]["user"]
    identity = BOOTSTRAP / "admin.pem"
    identity.write_bytes(b"".join(base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")))
    authority = base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=authority.decode())
    context.load_cert_chain(identity)
    return context
