"""docs/recipes/from-keepalived.md. m1 and m2 have keepalived and HAProxy, m3 the web server, and m1 its backup."""

import http.client
import re
import threading
import time

from deploy.harness.case import catching, differs
from deploy.harness.network import Host
from deploy.harness.system import wait_for
from deploy.test.dns.outside import start_nginx
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.manual import load_recipe

VIP = "10.0.0.200"
# The machines start no unit at boot, so `disable --now` only has to stop one.
PRELUDE = f"""
VIP={VIP} MASTER=m2 STANDBY=m1
systemctl() {{ [ "$1 $2" = "disable --now" ] && command systemctl stop "$3"; }}
"""
KEEPALIVED = """
vrrp_instance web {{
    interface eth0
    virtual_router_id 1
    priority {priority}
    virtual_ipaddress {{
        {address}/24
    }}
}}
"""
HAPROXY = """
global
    maxconn 100
listen web
    bind :80
    timeout connect 5s
    timeout client 50s
    timeout server 50s
    server main 10.0.0.23:8081 check
    server spare 10.0.0.21:8081 check backup
"""


class Client(threading.Thread):
    """Makes up to 50 requests a second, on one connection or each on a new one, and retries none."""

    def __init__(self, host: Host, keep_alive: bool) -> None:
        super().__init__(daemon=True)
        self._host, self._keep_alive, self._done = host, keep_alive, threading.Event()
        self.answers: list[str] = []
        self.errors: list[str] = []
        self.start()

    def run(self) -> None:
        # Shorter than the second after which a lost SYN is repeated.
        connection = http.client.HTTPConnection(VIP, timeout=0.95)

        def request() -> list[str]:
            connection.request("GET", "/")
            self.answers.append(connection.getresponse().read().decode())
            return []

        with self._host.entered():
            while not self._done.wait(0.02):
                errors = catching(request)
                self.errors += [f"{time.strftime('%T')} {error}" for error in errors]
                if errors or not self._keep_alive:
                    connection.close()
        connection.close()

    def next_answers(self) -> set[str]:
        count = len(self.answers)
        wait_for("more answers", lambda: len(self.answers) > count + 50, 30)
        return set(self.answers[count + 1 :])

    def finish(self) -> list[str]:
        self._done.set()
        self.join()
        return self.errors


@scenario("from-keepalived", "its recipe, while clients keep requesting", machines=3, recipe=True)
def from_keepalived(lab: Lab) -> None:
    standby, master, web = lab.machines
    register, create, route, stop_keepalived, hand_over, stop_haproxy, move, move_back = (
        PRELUDE + block for block in load_recipe("from-keepalived")
    )
    for host, name in ((web, "main"), (standby, "spare")):
        start_nginx(host, 8080, f"if (-f /etc/broken) {{ return 503; }} return 200 {name};")
        # HAProxy uses another port, so that an answer shows which way it took.
        start_nginx(host, 8081, "keepalive_requests 100000; return 200 haproxy;")
    for host, priority in ((master, 150), (standby, 100)):
        host.write("/etc/haproxy/haproxy.cfg", HAPROXY)
        host.write("/etc/keepalived/keepalived.conf", KEEPALIVED.format(priority=priority, address=VIP))
        host.shell("haproxy -D -f /etc/haproxy/haproxy.cfg -p /run/haproxy.pid")
        # It deletes its own PID file, so systemctl gets another.
        host.shell("keepalived --vrrp --dont-fork --pid=/run/own.pid > /dev/null 2>&1 & echo $! > /run/keepalived.pid")
    wait_for("keepalived's master", lambda: VIP in master.run("ip", "address").stdout)

    def expect_served(when: str, owner: Host) -> None:
        lab.n2.run("ip", "neighbour", "flush", "to", VIP)
        lab.expect(f"only the main backend answers {when}", differs(client.next_answers(), {"main"}))
        nodes = re.findall(rf"{VIP} from node (\w+)", lab.cluster.cli("get", "service", "web", "-o", "json").stdout)
        lab.expect(f"{owner.name} owns the address {when}", differs(nodes, [owner.name]))

    client, established = Client(lab.n2, keep_alive=False), Client(lab.n2, keep_alive=True)
    web.shell(f"PRIORITY=0\n{register}")
    standby.shell(f"PRIORITY=-1\n{register}")
    wait_for("both pods", lambda: lab.cluster.cli("get", "pods").stdout.count("1/1") == 2)
    lab.administrator_shell(create, master)
    master.shell(route)
    for host in (standby, master):
        host.shell(stop_keepalived)
    lab.expect("keepalived has removed the address", master.run("ip", "address", "show", "to", VIP).stdout.splitlines())
    lab.n2.run("ip", "neighbour", "flush", "to", VIP)
    lab.expect("HAProxy answers without keepalived", differs(client.next_answers(), {"haproxy"}))

    lab.administrator_shell(hand_over)
    # Long enough for the other nodes to object to the master's kernel, which answers ARP too.
    time.sleep(15)
    expect_served("after the handover", master)
    lab.expect("an established connection stays with HAProxy", differs(established.next_answers(), {"haproxy"}))
    lab.expect("none of its requests fails", established.finish())
    for host in (standby, master):
        host.shell(stop_haproxy)
    expect_served("without HAProxy", master)
    lab.administrator_shell(move)
    expect_served("after a move", standby)
    lab.administrator_shell(move_back)
    expect_served("after the move back", master)
    lab.expect("no new connection fails", client.finish())

    web.write("/etc/broken", "")
    lab.expect_response("the backup takes over", lab.n2, "spare", VIP)
    web.path("/etc/broken").unlink()
    lab.expect_response("the main backend returns", lab.n2, "main", VIP)
    lab.power_off(master)
    lab.expect_response("the address survives the master's host", lab.n2, "main", VIP)
