"""The help's examples that start servers and agents by hand, and those that maintain them."""

import shutil
import signal

from deploy.harness.process import Process
from deploy.harness.sandbox import HOME
from deploy.harness.system import Failure
from deploy.test.tools.help_site import Site, scenario
from deploy.test.tools.machine import NODE_DNS, Machine

DATA_DIR = "/var/lib/fairlead/server"
# An old CA can be retired only once this many seconds have passed.
CERTIFICATE_LIFE = 20
HOST_RESOLVES = "getent hosts kubernetes.default.svc.cluster.local"
NODE_DNS_ANSWERS = f"dig +short +time=1 +tries=1 @{NODE_DNS} kubernetes.default.svc.cluster.local | grep '^10.96'"


def member_is(name: str, field: str, value: bool = True) -> str:
    """Returns the condition that `fairlead status` shows this value for a member that responds."""
    test = f'.members[] | select(.name == "{name}" and .error == "") | (.{field} // false) == {str(value).lower()}'
    return f"fairlead status -o json | jq -e '[{test}] | any' | grep true"


def node_is_ready(name: str) -> str:
    return f"fairlead get node {name} --no-headers | grep -w Ready"


def start_first_server(site: Site) -> Process:
    site.config = site.n1.path(f"{DATA_DIR}/admin.yaml")
    return site.example(
        "sudo fairlead server --name n1 --advertise-peer 10.0.0.11:7401",
        f"fairlead --config {DATA_DIR}/admin.yaml get namespace default",
        on=site.n1,
        is_daemon=True,
    )


def use_servers(site: Site, *machines: Machine) -> None:
    """A server's admin.yaml names only the loopback address."""
    site.servers = ",".join(f"{machine.address}:7400" for machine in machines)


@scenario("help-members", "the help's examples that add, drain and remove servers have their effect")
def members(site: Site) -> None:
    first = start_first_server(site)
    use_servers(site, site.n1)
    site.example(
        "fairlead token create --role server --single-use > server.token",
        "[ -s server.token ]; fairlead token list | grep -w server",
    )
    site.example(
        "sudo fairlead server --join 10.0.0.11:7400 --token-file server.token --advertise-peer 10.0.0.14:7401",
        member_is("n4", "voter", False),
        on=site.n4,
        seen_on=site.lan,
        is_daemon=True,
    )
    site.example("fairlead member promote n4", member_is("n4", "voter"))
    site.shell("fairlead token create --role server > n2.token")
    settings = f'join = "10.0.0.11:7400"\ntoken-file = "{HOME}/n2.token"\nadvertise-peer = "10.0.0.12:7401"\n'
    site.n2.write("/etc/fairlead/server.toml", settings)
    second = site.example(
        "sudo fairlead server --config /etc/fairlead/server.toml",
        member_is("n2", "voter", False),
        on=site.n2,
        seen_on=site.lan,
        is_daemon=True,
    )
    site.shell("fairlead member promote n2")

    site.example("fairlead operator transfer-leader", member_is("n1", "leader", False))
    site.shell("fairlead operator transfer-leader n1")
    is_drained = "fairlead member list | grep -i '^n1 .*drain'"
    site.example("fairlead member drain n1", f"{is_drained}; {member_is('n1', 'leader', False)}")
    site.example("fairlead member drain n1 --undo", f"! {is_drained}")
    site.shell("fairlead operator transfer-leader n1")
    site.example("fairlead operator transfer-leader n2", member_is("n2", "leader"))
    site.example("fairlead member remove n4", f"{member_is('n1', 'voter')}; ! fairlead member list | grep -w n4")

    site.n1.stop(first)
    site.example(
        "fairlead snapshot save n2.snapshot --stale --server 10.0.0.12:7400", "fairlead snapshot status n2.snapshot"
    )
    site.n2.stop(second)
    recover(site)


def serves_alone(machine: Machine, name: str, data_dir: str, check: str = "get namespace default") -> str:
    """Returns the condition that a server on a copy of `data_dir` has a quorum of its own, and passes `check`."""
    return f"""
        rm -rf /run/copy; cp -a {data_dir} /run/copy
        fairlead server --name {name} --data-dir /run/copy --advertise-peer {machine.address}:7401 > /run/log 2>&1 &
        trap 'kill $!; wait' EXIT
        for _ in 1 2 3 4 5 6; do
          sleep 0.5
          if fairlead --config /run/copy/admin.yaml --server 127.0.0.1:7400 --request-timeout 1s {check}; then exit; fi
        done
        cat /run/log; false"""


def recover(site: Site) -> None:
    """Only n1 of two voters is left."""
    site.example(
        "fairlead operator recover --data-dir /var/lib/fairlead/server --yes",
        serves_alone(site.n1, "n1", DATA_DIR),
        on=site.n1,
    )


@scenario("help-backups", "the help's examples on snapshots and repairs have their effect")
def backups(site: Site) -> None:
    server = start_first_server(site)
    use_servers(site, site.n1)
    site.shell("fairlead create namespace saved; age-keygen -o key.txt; age-keygen -y key.txt > recipients.txt")
    site.example("fairlead snapshot save cluster.snapshot", "fairlead snapshot status cluster.snapshot")
    site.example(
        "fairlead snapshot save cluster.snapshot.age --recipients-file recipients.txt",
        "age -d -i key.txt cluster.snapshot.age > plain; fairlead snapshot status plain",
    )
    site.shell("fairlead create namespace damaged-here; fairlead create namespace later")
    site.n1.stop(server, signal.SIGKILL)

    shutil.copy(HOME / "cluster.snapshot", HOME / "n1.snapshot")
    site.example(
        "fairlead snapshot restore cluster.snapshot --data-dir restored --name n1",
        serves_alone(site.n1, "n1", "restored", "get namespace saved"),
        on=site.n1,
    )
    site.example(
        "fairlead snapshot restore n1.snapshot --data-dir data --name n1 --initial-cluster n1=10.0.0.11:7401",
        serves_alone(site.n1, "n1", "data", "get namespace saved"),
        on=site.n1,
    )
    log = max(site.n1.path(f"{DATA_DIR}/db").glob("*.log"))
    if b"damaged-here" not in log.read_bytes():
        raise Failure(f"{log} lacks the write that was to be damaged")
    log.write_bytes(log.read_bytes().replace(b"damaged-here", b"DAMAGED-HERE", 1))
    site.example(
        "fairlead operator repair --data-dir /var/lib/fairlead/server --yes",
        serves_alone(site.n1, "n1", DATA_DIR, "get namespace saved"),
        on=site.n1,
    )


@scenario("help-agents", "the help's examples on agents, certificates and DNS have their effect")
def agents(site: Site) -> None:
    start_three_servers(site)
    site.example("fairlead token create > agent.token", "[ -s agent.token ]; fairlead token list | grep -w agent")
    site.example("sudo fairlead dns install --server 10.0.0.11,10.0.0.12,10.0.0.13", HOST_RESOLVES, on=site.n4)
    site.n4.shell("fairlead dns uninstall; hostname web-3")
    agent = site.example(
        "sudo fairlead agent --server 10.0.0.11:7400,10.0.0.12:7400 --token-file agent.token",
        node_is_ready("web-3"),
        on=site.n4,
        seen_on=site.lan,
        is_daemon=True,
    )
    site.wait_for(NODE_DNS_ANSWERS, site.n4)
    resolvers(site)
    site.n4.stop(agent)
    site.n4.write("/etc/fairlead/agent.toml", 'server = ["10.0.0.11:7400"]\n')
    standby = site.example(
        "fairlead agent --config /etc/fairlead/agent.toml dns-standby", NODE_DNS_ANSWERS, on=site.n4, is_daemon=True
    )
    site.n4.stop(standby)
    site.example("sudo fairlead agent cleanup", "! nft list ruleset | grep -i fairlead", on=site.n4)
    site.example(
        "sudo fairlead agent --config /etc/fairlead/agent.toml --mode iptables",
        "iptables-save | grep 'default/kubernetes'",
        on=site.n4,
        is_daemon=True,
    )
    certificates(site)


def start_three_servers(site: Site) -> None:
    site.config = HOME / "bootstrap/admin.yaml"
    site.example(
        "fairlead cert init bootstrap --server 10.0.0.11:7400,10.0.0.12:7400,10.0.0.13:7400",
        "ls bootstrap/admin.yaml bootstrap/ca",
        on=site.n1,
    )
    initial = "n1=10.0.0.11:7401,n2=10.0.0.12:7401,n3=10.0.0.13:7401"
    for machine in (site.n1, site.n2, site.n3):
        shutil.copytree(HOME / "bootstrap/ca", machine.path(f"{DATA_DIR}/pki/ca"))
        flags = ("--initial-cluster", initial, "--certificate-life", f"{CERTIFICATE_LIFE}s")
        machine.start("server", "fairlead", "server", *flags)
    site.wait_for("fairlead get namespace default")


def resolvers(site: Site) -> None:
    foreign = "echo search example.test > /etc/resolv.conf"
    site.shell(foreign, site.n4)
    site.example("sudo fairlead dns install", HOST_RESOLVES, on=site.n4)
    site.shell(foreign, site.n4)
    site.example("sudo fairlead dns refresh", HOST_RESOLVES, on=site.n4)
    is_restored = '[ "$(cat /etc/resolv.conf)" = "search example.test" ]'
    site.example("sudo fairlead dns uninstall", is_restored, on=site.n4)


def certificates(site: Site) -> None:
    def has_generation(authority: str, generation: int) -> str:
        return f"fairlead cert status | grep -E '{authority}[^0-9]* {generation} '"

    site.example("fairlead cert rotate peer", has_generation("peer", 2))
    site.example("fairlead cert rotate client", has_generation("client", 2))
    serial = "openssl x509 -noout -serial -in /var/lib/fairlead/agent/node.pem"
    before = site.shell(serial, site.n4).stdout.strip()
    site.example("sudo fairlead agent renew", f"{serial} | grep -v {before}", on=site.n4)
    site.shell("fairlead user create root --group fairlead:admins > root.yaml")
    site.config = HOME / "root.yaml"
    site.shell(f"sleep {CERTIFICATE_LIFE}")
    site.example("fairlead cert retire client 1", f"{has_generation('client', 2)}; ! {has_generation('client', 1)}")
    site.shell("rm agent.token")
    site.example("fairlead cert revoke node:web-3", "fairlead cert revocations | grep node:web-3")


@scenario("help-dev", "the help's examples of `fairlead dev` have their effect")
def dev(site: Site) -> None:
    n1 = site.n1
    (HOME / "typed").write_text("curl -s http://echo.default.svc.cluster.local/\n")
    site.example("fairlead dev run", "grep ^echo output", on=n1)
    site.example("fairlead dev run bash", "grep ^echo output", on=n1, stdin="typed")
    process = site.example("sudo fairlead dev", "fairlead get endpoints echo | grep :", on=n1, is_daemon=True)
    site.wait_for("grep curl output", n1)
    site.example("sudo fairlead dev exec curl -s http://echo.default.svc.cluster.local/", "grep ^echo output", on=n1)
    site.example("sudo fairlead dev exec bash", "grep ^echo output", on=n1, stdin="typed")
    n1.stop(process)
    shutil.rmtree(HOME / ".local/share/fairlead")
    is_empty = "grep ^ready output; fairlead get service echo 2>&1 | grep 'not found'"
    site.example("sudo fairlead dev --empty", is_empty, on=site.n2, is_daemon=True)
