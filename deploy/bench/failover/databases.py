"""PostgreSQL with Patroni and Redis with Sentinel on the testbed's three hosts, configured as in docs/recipes."""

import json
import re
import shutil
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar

from deploy.bench.failover.testbed import Testbed
from deploy.bench.lib.lab import output_of
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.process import Process, wait_until
from deploy.harness.system import DEPLOY, Failure, run

RECIPES = DEPLOY.parent / "docs/recipes"
PASSWORD = "example7"


class Database(ABC):
    title: str
    recipe: str
    namespace: str
    port: int
    cluster_ip: str
    selector: ClassVar[dict[str, str]]
    # HAProxy's settings that find the primary.
    haproxy_check: str

    def __init__(self, testbed: Testbed) -> None:
        self.testbed, self.lab = testbed, testbed.lab
        self._processes: list[Process] = []
        # The lab's /run is private and in memory. Unlike the work directory, the user postgres can enter it.
        self.directory = Path("/run", self.recipe)
        self.directory.mkdir()
        self._workload = testbed.workloads / f"{self.recipe}.yaml"

    def start(self) -> None:
        annotations = {"fairlead.io/close-on-unready": "true"}
        metadata = {"name": self.recipe, "namespace": self.namespace, "annotations": annotations}
        spec = {"selector": self.selector, "clusterIP": self.cluster_ip, "ports": [{"port": self.port}]}
        self.testbed.create(json.dumps({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}))
        page = (RECIPES / f"{self.recipe}.md").read_text()
        (workload,) = re.findall(r"^```yaml\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
        (WORK / "workload.new").write_text(workload)
        (WORK / "workload.new").rename(self._workload)
        for host in self.testbed.hosts:
            self._start_on(host)
        wait_until(self.primary)

    def stop(self) -> None:
        self._workload.unlink()
        self.testbed.cluster.cli("delete", "service", self.recipe, "-n", self.namespace)
        self.lab.stop(*self._processes, kill=True)
        shutil.rmtree(self.directory)

    def _launch(self, name: str, host: Host, *command: str | Path) -> None:
        self._processes.append(self.lab.start(f"{name}-{host.name}", host, *command))

    @abstractmethod
    def _start_on(self, host: Host) -> None: ...

    @abstractmethod
    def url(self, address: str, port: int) -> str: ...

    @abstractmethod
    def primary(self) -> Host:
        """Raises Failure unless there is one that has two replicas and is ready to hand over."""

    @abstractmethod
    def switch_over(self, primary: Host) -> None: ...


class PostgreSQL(Database):
    title, recipe, namespace, port, cluster_ip = "PostgreSQL", "postgresql", "db", 5432, "10.96.0.81"
    selector: ClassVar = {"app": "postgres", "role": "master"}
    haproxy_check = "option httpchk GET /primary\ndefault-server port 8008"

    def start(self) -> None:
        self.testbed.cluster.cli("create", "namespace", self.namespace)
        shutil.chown(self.directory, "postgres")
        shutil.chown(shutil.copy(self.testbed.cluster.kubeconfig, self.directory / "kubeconfig"), "postgres")
        super().start()
        run("psql", self.url(self.primary().address, self.port), "-c", "CREATE TABLE writes (value text)")

    def _command(self, *command: str | Path) -> list[str | Path]:
        user = ("setpriv", "--reuid=postgres", "--regid=postgres", "--init-groups", "--reset-env", "--pdeathsig=keep")
        variables = (f"KUBECONFIG={self.directory}/kubeconfig", f"TMPDIR={self.directory}")
        return [*user, "env", "--chdir=/", *variables, *command]

    def _config(self, host: Host) -> Path:
        return self.directory / f"{host.name}.yml"

    def _start_on(self, host: Host) -> None:
        users = {"superuser": "postgres", "replication": "replicator"}
        config = {
            "scope": "main",
            "name": f"postgres-{host.name}",
            "kubernetes": {"namespace": self.namespace, "labels": {"app": "postgres"}, "context": ""},
            "restapi": dict.fromkeys(("listen", "connect_address"), f"{host.address}:8008"),
            "bootstrap": {
                "dcs": {"synchronous_mode": True, "postgresql": {"use_pg_rewind": True}},
                "initdb": ["data-checksums", {"encoding": "UTF8"}],
            },
            "postgresql": {
                **dict.fromkeys(("listen", "connect_address"), f"{host.address}:{self.port}"),
                "bin_dir": "/usr/lib/postgresql/15/bin",
                "data_dir": str(self.directory / host.name),
                "pgpass": str(self.directory / f"{host.name}.pgpass"),
                "parameters": {"unix_socket_directories": "", "dynamic_shared_memory_type": "mmap"},
                "pg_hba": ["host all,replication all all scram-sha-256"],
                "authentication": {role: {"username": name, "password": PASSWORD} for role, name in users.items()},
            },
        }
        self._config(host).write_text(json.dumps(config))
        # Patroni waits until a stopped PostgreSQL is reaped. As a namespace's first process, it does that itself.
        namespaces = ("unshare", "--pid", "--ipc", "--mount-proc", "--kill-child")
        self._launch("patroni", host, *namespaces, *self._command("patroni", self._config(host)))

    def _patronictl(self, *arguments: str) -> str:
        return output_of(*self._command("patronictl", "-c", self._config(self.testbed.hosts[0]), *arguments))

    def url(self, address: str, port: int) -> str:
        return f"postgresql://postgres:{PASSWORD}@{address}:{port}/postgres"

    def primary(self) -> Host:
        members = json.loads(self._patronictl("list", "--format=json"))
        addresses = {member["Role"]: member["Host"] for member in members if member.get("State") == "running"}
        if len(addresses) != 3 or len({member.get("TL") for member in members}) != 1:
            raise Failure(f"Patroni has no leader with a synchronous and an asynchronous replica: {members}")
        return next(host for host in self.testbed.hosts if host.address == addresses["Leader"])

    def switch_over(self, primary: Host) -> None:
        # It exits with 0 even if Patroni refuses.
        if "Successfully" not in (output := self._patronictl("switchover", "--force")):
            raise Failure(f"Patroni did not switch over: {output}")


class Redis(Database):
    title, recipe, namespace, port, cluster_ip = "Redis", "redis", "default", 6379, "10.96.0.82"
    selector: ClassVar = {"app": "redis"}
    haproxy_check = (
        'option tcp-check\ntcp-check send "AUTH probe probe\\r\\nDEL probe\\r\\nQUIT\\r\\n"\ntcp-check expect string :0'
    )
    _SENTINEL_PORT = 26379

    def _start_on(self, host: Host) -> None:
        first, directory = self.testbed.hosts[0], self.directory / host.name
        directory.mkdir()
        common = f"dir {directory}\nrequirepass {PASSWORD}\n"
        (directory / "redis.conf").write_text(
            f"{common}masterauth {PASSWORD}\nappendonly yes\nmin-replicas-to-write 1\n"
            "user probe on >probe ~probe +del\n" + ("" if host == first else f"replicaof {first.address} {self.port}\n")
        )
        (directory / "sentinel.conf").write_text(
            f"{common}sentinel monitor main {first.address} {self.port} 2\nsentinel auth-pass main {PASSWORD}\n"
            "sentinel down-after-milliseconds main 5000\nsentinel failover-timeout main 10000\n"
        )
        self._launch("redis", host, "redis-server", directory / "redis.conf")
        self._launch("sentinel", host, "redis-sentinel", directory / "sentinel.conf")

    def _ask(self, host: Host, port: int, *command: str) -> str:
        return output_of("redis-cli", "-e", "-u", self.url(host.address, port), *command)

    def url(self, address: str, port: int) -> str:
        return f"redis://default:{PASSWORD}@{address}:{port}"

    def primary(self) -> Host:
        hosts = self.testbed.hosts
        found = [host for host in hosts if self._ask(host, self.port, "info", "replication").count("=online") == 2]
        if not found:
            raise Failure("no Redis has two replicas")
        for host in hosts:
            summary = self._ask(host, self._SENTINEL_PORT, "info", "sentinel")
            links = self._ask(host, self._SENTINEL_PORT, "sentinel", "replicas", "main").count("link-status\nok")
            if links != 2 or f"status=ok,address={found[0].address}:{self.port},slaves=2,sentinels=3" not in summary:
                raise Failure(f"the Sentinel of {host.name} is not ready: {summary}")
        return found[0]

    def switch_over(self, primary: Host) -> None:
        self._ask(primary, self.port, "client", "pause", "5000", "write")
        self._ask(primary, self._SENTINEL_PORT, "sentinel", "failover", "main")
