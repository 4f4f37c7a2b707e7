"""docs/recipes/from-consul.md, with a real Consul.

m1 and m2 run the service. n1 has Consul's server, dnsmasq and the client, and becomes a node while the client runs.
"""

import os
from pathlib import Path

from deploy.harness.case import differs
from deploy.harness.network import Host
from deploy.harness.process import Process
from deploy.harness.sandbox import HOME
from deploy.harness.system import wait_for
from deploy.test.dns.outside import Upstream, start_nginx
from deploy.test.tools.lab import Lab, log_lines, scenario
from deploy.test.tools.machine import NODE_DNS
from deploy.test.tools.manual import load_recipe
from deploy.test.tools.programs import add_program

OLD_NAME, NEW_NAME = "web.service.consul", "web.default.svc.cluster.local"
STEADY_REQUESTS = 20
# Each request resolves the name again. It logs the backend and the address that it connected to, or an error.
REQUEST_LOOP = """
while sleep 0.1; do echo "$(curl -fsS --max-time 5 -w ' %{remote_ip}' "http://$(cat name):8080" 2>&1)"; done
"""


def add_consul(directory: Path) -> None:
    add_program(directory, "consul", "consul", "consul")


def start_consul(host: Host, *flags: str) -> Process:
    common = (f"-bind={host.address}", "-data-dir=/var/lib/consul", "-hcl=disable_update_check=true")
    return host.start("consul", "consul", "agent", *common, *flags)


class Client:
    """Keeps requesting for the whole move, and never retries."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.use_name(OLD_NAME)
        self._process = lab.n1.start("client", "sh", "-c", REQUEST_LOOP)

    def use_name(self, name: str) -> None:
        (HOME / "new-name").write_text(name)
        (HOME / "new-name").rename(HOME / "name")

    def answers(self) -> list[str]:
        self._process.require_running()
        return log_lines(self._process)

    def expect_answers(self, check: str, expected: set[str]) -> None:
        """Waits until the latest requests, all of them after this call, have exactly these answers."""
        start = len(self.answers())
        wait_for("the client", lambda: len(self.answers()) > start + STEADY_REQUESTS)
        self._lab.eventually(check, lambda: differs(set(self.answers()[-STEADY_REQUESTS:]), expected))


@scenario("from-consul", "its recipe, while a client keeps requesting", machines=2, recipe=True, prepare=add_consul)
def from_consul(lab: Lab) -> None:
    backends, n1 = lab.machines, lab.n1
    install_dns, declare, create, register, remove, deregister, leave = load_recipe("from-consul", *backends)

    def addresses(server: str, name: str) -> set[str]:
        answer = n1.run("dig", "+short", "+time=1", "+tries=1", f"@{server}", name, check=False)
        return set() if answer.returncode else set(answer.stdout.split())

    def wait_for_instances() -> None:
        wait_for("Consul's checks", lambda: addresses("127.0.0.1", OLD_NAME) >= {host.address for host in backends})

    def point_at_service() -> None:
        lab.administrator_shell(register, n1)
        for host in backends:
            host.shell(remove)

    consuls = {n1: start_consul(n1, "-server", "-bootstrap")}
    for host in backends:
        start_nginx(host, 8080, f"location / {{ return 200 {host.name}; }}")
        joining = (f"-retry-join={n1.address}", "-retry-interval=1s")
        consuls[host] = start_consul(host, "-config-dir=/etc/consul.d", *joining)
    Upstream(n1, "127.0.0.1", {}, "--server=/consul/127.0.0.1#8600", "--local=/#/")
    Path("/etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    wait_for_instances()
    client = Client(lab)
    direct = {f"{host.name} {host.address}" for host in backends}
    client.expect_answers("Consul leads to both instances", direct)

    # This agent forwards to the host's name server, as by default.
    del os.environ["FAIRLEAD_DNS_UPSTREAM"]
    lab.start_agent()
    wait_for("the agent of n1", lambda: addresses(NODE_DNS, "kubernetes.default.svc.cluster.local"))
    n1.shell(install_dns)
    client.expect_answers("the old name resolves through Fairlead", direct)

    for host in backends:
        host.shell(declare)
    lab.administrator_shell(create, n1)
    wait_for("both endpoints", lambda: lab.cluster.cli("get", "endpoints", "web").stdout.count(":8080") == 2)
    cluster_ip = lab.cluster.api("/api/v1/namespaces/default/services/web")["spec"]["clusterIP"]
    balanced = {f"{host.name} {cluster_ip}" for host in backends}
    point_at_service()
    client.expect_answers("the old name leads to the Service", balanced)

    for host in backends:
        host.shell("mv /etc/consul.d/web.hcl.bak /etc/consul.d/web.hcl; consul reload")
    wait_for_instances()
    n1.shell(deregister)
    client.expect_answers("going back leads to the instances", direct)
    lab.expect("Consul no longer has the ClusterIP", addresses("127.0.0.1", OLD_NAME) & {cluster_ip})

    point_at_service()
    lab.cluster.cli("drain", "node", "m1", "--grace=2s")
    client.expect_answers("a drain applies to the old name", {f"m2 {cluster_ip}"})
    lab.cluster.cli("drain", "node", "m1", "--undo")

    client.use_name(NEW_NAME)
    for host, consul in reversed(consuls.items()):
        host.shell(leave)
        consul.wait()
    client.expect_answers("the new name works without Consul", balanced)
    lab.expect("no request failed", [answer for answer in client.answers() if answer not in direct | balanced])
