"""docs/recipes/galera.md. m1 to m3 have a server and a member each, and m4 is the client."""

import time

from deploy.harness.case import differs
from deploy.harness.sandbox import TOOLS_ROOT
from deploy.harness.system import Result, wait_for
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.machine import Machine
from deploy.test.tools.manual import load_recipe
from deploy.test.tools.scenarios.databases import PASSWORD, Database, PooledClient, expect_stored, wait_for_successor

TABLES = "CREATE TABLE writes (value char(32) PRIMARY KEY); CREATE TABLE counters (id char(32) PRIMARY KEY, n int)"
# The machines' disks are in memory.
SMALL_FILES = "[mariadbd]\ninnodb_log_file_size = 8M\nwsrep_provider_options = gcache.size=16M\n"


def status(member: Machine, name: str) -> str:
    return member.run("mariadb", "-Ne", f"SHOW GLOBAL STATUS LIKE '{name}'").stdout.split()[1]


class Galera(Database):
    url = f"mysql://app:{PASSWORD}@galera/app"
    namespace, name, synchronous = "default", "galera", True

    def __init__(self, lab: Lab) -> None:
        super().__init__(lab)
        start, create_service, create_database, self.connect = load_recipe("galera", *self.hosts)
        for host in self.hosts:
            host.write("/etc/mysql/mariadb.conf.d/90-small.cnf", SMALL_FILES)
            # As the package does.
            host.run("mariadb-install-db", "--user=mysql", "--skip-test-db")
            self.shell(host, start)
        wait_for("three ready members", lambda: self.has_replicas(self.hosts[0]))
        lab.administrator_shell(create_service, self.client)
        self.shell(self.hosts[0], create_database)
        self.hosts[0].run("mariadb", "app", "-e", TABLES)
        lab.cluster.program_a_change()

    def shell(self, host: Machine, script: str, check: bool = True) -> Result:
        members = ",".join(member.address for member in self.hosts)
        return super().shell(host, f"MEMBERS={members} PATH={TOOLS_ROOT}/guest/mariadb:$PATH\n{script}", check)

    def has_replicas(self, primary: Machine) -> bool:
        ready = self.lab.cluster.cli("get", "pods", check=False).stdout.count("1/1")
        return ready == 3 and status(primary, "wsrep_cluster_size") == "3"

    def start_after_boot(self, host: Machine) -> None:
        self.shell(host, "systemctl start mariadb")

    def stored_values(self) -> set[str]:
        login = ("mariadb", "-h", "galera", "-uapp", f"-p{PASSWORD}", "app")
        return set(self.client.run(*login, "-Ne", "SELECT value FROM writes").stdout.split())


@scenario("galera", "its recipe, with a dead host and an isolated member", machines=4, recipe=True)
def galera(lab: Lab) -> None:
    database = Galera(lab)
    (first,) = database.endpoints()

    def aborted() -> list[str]:
        return [status(first, name) for name in ("Aborted_connects", "Aborted_clients")]

    def deadlocks(writer: PooledClient, since: float) -> list[str]:
        return [write["error"] for write in writer.writes(since) if "Deadlock" in (write["error"] or "")]

    aborted_at_first = aborted()
    reached = {database.shell(host, database.connect).stdout.strip() for host in lab.machines * 3}
    lab.expect("every node reaches the same member", differs(reached, {first.name}))
    client = PooledClient(database)
    client.require_steady_writes("at first")
    lab.expect("the probe aborts no connection", differs(aborted(), aborted_at_first))

    lab.power_off(first)
    second = wait_for_successor(database, first)
    client.require_steady_writes("after the active member's host died")
    lab.expect("a failover causes no deadlock", deadlocks(client, 0))

    lab.power_on(first)
    database.start_after_boot(first)
    wait_for("the member to rejoin", lambda: database.has_replicas(second))
    client.require_steady_writes("after the member returned")
    # It is still `second`, unless that was the donor for too long.
    (active,) = database.endpoints()
    lab.expect("the returning member is a standby", ["it is active"] if active is first else [])

    active.run("mariadb", "-e", "SET GLOBAL wsrep_provider_options = 'gmcast.isolate=1'")
    wait_for_successor(database, active)
    client.require_steady_writes("after the active member lost the others")
    expect_stored(database, client, 0, "no acknowledged write is lost")

    # This control shows that the load does conflict on several members.
    lab.cluster.cli("annotate", "service", "galera", "fairlead.io/active-endpoints=all", "--overwrite")
    lab.cluster.program_a_change()
    spread = time.monotonic()
    database.client.start("writer", TOOLS_ROOT / "guest/pooled_writer.py", database.url, "--threads=24")
    lab.eventually("two active members cause deadlocks", lambda: [] if deadlocks(client, spread) else ["none"])
