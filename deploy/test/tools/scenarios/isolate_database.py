"""docs/recipes/isolate-database.md, with a real PostgreSQL."""

import re

from deploy.harness.case import differs
from deploy.harness.cluster import BOOTSTRAP
from deploy.harness.system import wait_for
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.manual import load_recipe

PROGRAMS = "/usr/lib/postgresql/15/bin"
DATA = "/var/lib/example"


@scenario("isolate-database", "the recipe from an open cluster to an enforced policy", machines=2, recipe=True)
def isolate_database(lab: Lab) -> None:
    database, application = lab.machines
    declare_database, declare_application, audit, list_denials, enforce, connect = load_recipe("isolate-database")
    as_postgres = ("runuser", "-u", "postgres", "--")
    database.run("install", "-d", "-o", "postgres", DATA)
    database.run(*as_postgres, f"{PROGRAMS}/initdb", "--no-sync", DATA)
    database.start("postgres", *as_postgres, f"{PROGRAMS}/postgres", "-D", DATA, "-h", "*", "-k", DATA)
    wait_for("PostgreSQL", lambda: application.run("pg_isready", "-h", database.ip[4], check=False).returncode == 0)

    def administer(script):
        return lab.lan.shell(f"export FAIRLEAD_CONFIG={BOOTSTRAP}/admin.yaml\n{script}").stdout

    def outcomes():
        return re.findall("accepting connections|denied", application.shell(connect).stdout)

    database.shell(declare_database)
    application.shell(declare_application)
    wait_for("both pods", lambda: lab.cluster.cli("get", "pods").stdout.count("1/1") == 2)
    administer(audit)
    lab.expect("audit drops nothing", differs(outcomes(), ["accepting connections"] * 2))
    rows = [re.split(r"  +", line)[:6] for line in administer(list_denials).splitlines()[1:]]
    expected = ["user 65534 on m2", "pod default/db-m1", "5432/TCP", "ingress", "would drop", "1"]
    lab.expect("only the other user is listed", differs(rows, [expected]))
    lab.expect("there is no warning", re.findall(r".*\[warn\].*", administer(enforce)))
    lab.expect("only the application connects", differs(outcomes(), ["accepting connections", "denied"]))
