"""The recipes for PostgreSQL and Redis. m1 to m3 have a server and a database each, and m4 is the client."""

import json
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from subprocess import CompletedProcess
from typing import Any

from deploy.harness.case import differs
from deploy.harness.sandbox import TOOLS_ROOT
from deploy.harness.system import Failure, poll, wait_for
from deploy.test.tools.lab import Lab, log_lines, scenario
from deploy.test.tools.machine import Machine
from deploy.test.tools.manual import load_recipe

PASSWORD = "example7"
THREADS = 4
# Patroni's lock lasts 30 s. This limit only ends a failed run: `make bench-failover` measures the time.
RECOVERY_SECONDS = 120
STEADY_WRITES = 20


class Database(ABC):
    """A recipe that has been set up, with the primary on m1."""

    url: str
    namespace: str
    name: str
    # The recipe's block that starts a switchover.
    switchover: str
    # Whether an acknowledged write survives the death of the primary's host.
    synchronous: bool

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        *self.hosts, self.client = lab.machines

    def shell(self, host: Machine, script: str, check: bool = True) -> CompletedProcess[str]:
        """Runs a block of the recipe with the variables that it asks for."""
        variables = f"ADDRESS={host.ip[4]} FIRST={self.hosts[0].ip[4]} PASSWORD={PASSWORD}"
        return host.shell(f"{variables}\n{script}", check=check)

    def endpoints(self) -> list[Machine]:
        """Returns the hosts that the Service leads to. It waits while the servers elect a leader."""
        found: dict[str, Any] = {}

        def read() -> Exception | None:
            try:
                found.update(self.lab.cluster.api(f"/api/v1/namespaces/{self.namespace}/endpoints/{self.name}"))
            except Failure as error:
                return error
            return None

        if error := poll(read, RECOVERY_SECONDS):
            raise error
        ready = {address["ip"] for subset in found.get("subsets") or [] for address in subset.get("addresses") or []}
        return [host for host in self.hosts if host.ip[4] in ready]

    def wait_until_usable(self, connect: str) -> None:
        def problems() -> list[str]:
            result = self.shell(self.client, connect, check=False)
            return [f"exit status {result.returncode}", result.stderr] if result.returncode else []

        wait_for("two replicas", lambda: self.has_replicas(self.hosts[0]))
        self.lab.eventually("the Service leads only to the primary", lambda: self.leads_to(self.hosts[0]))
        self.lab.eventually("a client connects", problems)

    def leads_to(self, host: Machine) -> list[str]:
        return differs([endpoint.name for endpoint in self.endpoints()], [host.name])

    @abstractmethod
    def has_replicas(self, primary: Machine) -> bool:
        """Returns whether both other hosts replicate from `primary`, and it is ready to hand over."""

    @abstractmethod
    def start_after_boot(self, host: Machine) -> None: ...

    @abstractmethod
    def stored_values(self) -> set[str]:
        """Reads through the Service what pooled_writer.py wrote."""


class PostgreSQL(Database):
    url = f"postgresql://postgres:{PASSWORD}@postgres.db.svc.cluster.local/postgres"
    namespace, name, synchronous = "db", "postgres", True

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        create, start, connect, self.switchover = load_recipe("postgresql", *self.hosts)
        lab.administrator_shell(create, self.client)
        for host in self.hosts:
            # The packages' directories.
            host.run("install", "-d", "-o", "postgres", "/var/lib/postgresql", "/run/postgresql")
            self.shell(host, start)
            wait_for("the first primary", lambda: self.endpoints() == self.hosts[:1])
        self.wait_until_usable(connect)
        self.client.run("psql", self.url, "-c", "CREATE TABLE writes (value text)")

    def has_replicas(self, primary: Machine) -> bool:
        answer = primary.run("curl", "-sf", "--max-time", 5, f"{primary.ip[4]}:8008/cluster", check=False).stdout
        members = {member["name"]: member for member in json.loads(answer or "{}").get("members", [])}
        roles = sorted(member["role"] for member in members.values())
        if roles != ["leader", "replica", "sync_standby"] or members[f"postgres-{primary.name}"]["role"] != "leader":
            return False
        return len({member.get("timeline") for member in members.values()}) == 1

    def start_after_boot(self, host: Machine) -> None:
        host.run("install", "-d", "-o", "postgres", "/run/postgresql")
        host.run("systemctl", "start", "patroni")

    def stored_values(self) -> set[str]:
        return set(self.client.run("psql", self.url, "-Atc", "SELECT value FROM writes").stdout.split())


class Redis(Database):
    url = f"redis://default:{PASSWORD}@redis"
    namespace, name, synchronous = "default", "redis", False

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        start, create, connect, self.switchover = load_recipe("redis", *self.hosts)
        for host in self.hosts:
            # The packages' directories.
            host.run("install", "-d", "-o", "redis", "/var/lib/redis", "/var/log/redis")
            self.shell(host, start)
        lab.administrator_shell(create, self.client)
        self.wait_until_usable(connect)

    def _ask(self, host: Machine, *arguments: str) -> str:
        return host.run("env", f"REDISCLI_AUTH={PASSWORD}", "redis-cli", *arguments, check=False).stdout

    def has_replicas(self, primary: Machine) -> bool:
        def sentinel_is_ready(host: Machine) -> bool:
            summary = f"status=ok,address={primary.ip[4]}:6379,slaves=2,sentinels=3"
            links = self._ask(host, "-p", "26379", "sentinel", "replicas", "main").count("master-link-status\nok")
            return links == 2 and summary in self._ask(host, "-p", "26379", "info", "sentinel")

        online = self._ask(primary, "info", "replication").count("state=online")
        return online == 2 and all(map(sentinel_is_ready, self.hosts))

    def start_after_boot(self, host: Machine) -> None:
        host.run("systemctl", "start", "redis-server", "redis-sentinel")

    def stored_values(self) -> set[str]:
        return set(self._ask(self.client, "-h", "redis", "smembers", "writes").split())


class PooledClient:
    """One process for the whole scenario, so that every event finds its connections open."""

    def __init__(self, database: Database) -> None:
        program = TOOLS_ROOT / "guest/pooled_writer.py"
        self._process = database.client.start("writer", program, database.url, f"--threads={THREADS}")

    def writes(self, since: float) -> list[dict[str, Any]]:
        self._process.require_running()
        # The last line may be incomplete.
        return [write for write in map(json.loads, log_lines(self._process)[:-1]) if write["started"] > since]

    def acknowledged(self, since: float) -> set[str]:
        return {write["value"] for write in self.writes(since) if not write["error"]}

    def require_steady_writes(self, when: str) -> None:
        """Waits until each thread's latest writes, all of them after this call, have succeeded."""
        since = time.monotonic()

        def problems() -> list[str]:
            writes, found = self.writes(since), []
            for thread in range(THREADS):
                errors = [write["error"] for write in writes if write["thread"] == thread][-STEADY_WRITES:]
                if errors != [None] * STEADY_WRITES:
                    found.append(f"thread {thread}: {next(filter(None, errors), 'waits for an answer')}")
            return found

        if found := poll(problems, RECOVERY_SECONDS):
            raise Failure("\n".join([f"the pooled client does not write {when}", *found]))


def wait_for_successor(database: Database, former: Machine) -> Machine:
    found: list[Machine] = []

    def moved() -> bool:
        found[:] = database.endpoints()
        return len(found) == 1 and found != [former]

    wait_for(f"the Service to move away from {former.name}", moved, RECOVERY_SECONDS)
    return found[0]


def expect_stored(database: Database, client: PooledClient, since: float, name: str) -> None:
    lost = client.acknowledged(since) - database.stored_values()
    database.lab.expect(name, [f"{len(lost)} are missing"] if lost else [])


@scenario("postgresql", "its recipe, with a dead host and a switchover", machines=4, recipe=True, set_up=PostgreSQL)
@scenario("redis", "its recipe, with a dead host and a switchover", machines=4, recipe=True, set_up=Redis)
def follow_the_primary(lab: Lab, set_up: Callable[[Lab], Database]) -> None:
    database = set_up(lab)
    first = database.hosts[0]
    client = PooledClient(database)
    client.require_steady_writes("at first")

    # It has the primary and the first server.
    lab.power_off(first)
    died = time.monotonic()
    second = wait_for_successor(database, first)
    client.require_steady_writes("after the primary's host died")
    if database.synchronous:
        expect_stored(database, client, 0, "a dead host loses no acknowledged write")

    def has_rejoined() -> bool:
        if first in database.endpoints():
            raise Failure("the Service leads to the former primary after its host returned")
        return database.has_replicas(second)

    lab.power_on(first)
    database.start_after_boot(first)
    wait_for("the former primary to become a replica", has_rejoined, RECOVERY_SECONDS)
    client.require_steady_writes("after the former primary returned")

    database.shell(second, database.switchover)
    third = wait_for_successor(database, second)
    client.require_steady_writes("after a switchover")
    wait_for("two replicas after the switchover", lambda: database.has_replicas(third), RECOVERY_SECONDS)
    lab.eventually("the Service leads only to the new primary", lambda: database.leads_to(third))
    expect_stored(database, client, died, "a returning host and a switchover lose no acknowledged write")
