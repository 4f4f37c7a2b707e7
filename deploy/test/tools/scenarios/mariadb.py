"""MariaDB bans a host after connections that end before the login, so it notices any probe that completes one."""

import time

from deploy.harness.case import differs
from deploy.harness.system import wait_for
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.machine import Machine

DATA = "--datadir=/var/lib/mysql"
SOCKET = "--socket=/run/mysql.sock"
FILE = "/etc/fairlead/workloads.d/db.default.exposed.yaml"
# Loses every third segment for the database, and every reset, which would end a handshake early.
LOSS = """
table inet loss {
    chain input {
        type filter hook input priority 0
        tcp dport 3306 tcp flags & rst == rst drop
        tcp dport 3306 numgen inc mod 3 == 0 drop
    }
}
"""


def aborted_connections(host: Machine) -> int:
    status = host.run("mariadb", "--no-defaults", SOCKET, "-Ne", "SHOW GLOBAL STATUS LIKE 'Aborted_connects'")
    return int(status.stdout.split()[1])


def login_problems(client: Machine, address: str) -> list[str]:
    result = client.run("mariadb", "--no-defaults", "-h", address, "-uapp", "-pexample", "-e", "SELECT 1", check=False)
    return [result.output] if result.returncode else []


@scenario("mariadb", "expose, why, check and connectivity test complete no connection", machines=2, recipe=True)
def mariadb(lab: Lab) -> None:
    host = lab.machines[0]
    # MariaDB keeps no count for an address whose reverse look-up fails.
    names = "".join(f"{machine.ip[4]} {machine.name}\n" for machine in lab.machines)
    host.write("/etc/hosts", f"127.0.0.1 localhost\n{names}")
    host.run("mariadb-install-db", "--no-defaults", DATA, "--user=root", "--skip-test-db")
    host.write("/etc/init.sql", "CREATE USER app IDENTIFIED BY 'example';\n")
    flags = ["--user=root", "--init-file=/etc/init.sql", "--max-connect-errors=2"]
    host.start("mariadb", "mariadbd", "--no-defaults", DATA, SOCKET, *flags)
    wait_for("MariaDB", lambda: not login_problems(host, host.ip[4]))
    aborted_at_start = aborted_connections(host)

    def is_ready() -> bool:
        subsets = lab.cluster.api("/api/v1/namespaces/default/endpoints/db").get("subsets") or []
        return any(subset.get("addresses") for subset in subsets)

    def diagnose() -> None:
        for command in (["why", "service/db"], ["check"], ["connectivity", "test", "db"]):
            lab.cluster.cli(*command, check=False)

    lab.administrator_shell("fairlead expose port 3306 --name db --type NodePort --hostname main", host)
    resolved = host.run("getent", "hosts", "main.db").stdout.split()[0]
    lab.expect("the replica has the name that expose gave it", differs(resolved, host.ip[4]))
    tested = lab.cluster.cli("connectivity", "test", "db", check=False)
    lab.expect("connectivity test passes", [tested.output] if tested.returncode else [])
    diagnose()
    host.run("nft", LOSS)
    diagnose()
    time.sleep(5)
    host.run("nft", "delete table inet loss")
    wait_for("the endpoint after the loss", is_ready)
    lab.expect("MariaDB saw no aborted connection", differs(aborted_connections(host), aborted_at_start))
    lab.cluster.program_a_change()
    for client in lab.machines:
        lab.expect(f"{client.name} logs in through the Service", login_problems(client, "db"))

    # This control shows that MariaDB does notice a probe that connects.
    exposure = host.path(FILE).read_text()
    host.write(FILE, exposure.replace("halfOpen: true", "halfOpen: false"))
    wait_for("an edited probe to get its host banned", lambda: aborted_connections(host) > aborted_at_start + 2)
    banned = "".join(login_problems(host, host.ip[4]))
    lab.expect("an edited probe opens full connections", [] if "is blocked" in banned else [f"login: {banned}"])

    host.write(FILE, exposure)
    host.run("mariadb-admin", "--no-defaults", SOCKET, "shutdown")
    lab.eventually("a closed port is not ready", lambda: differs(is_ready(), False))
