"""An owner of addresses whose agent runs under the packaged systemd unit."""

import time

from deploy.harness.case import differs
from deploy.harness.load import Connection
from deploy.harness.objects import SERVICE_PORT
from deploy.test.failover.container import UNIT, Container
from deploy.test.failover.lab import WELL_WITHIN_GRACE_SECONDS, names, scenario
from deploy.test.failover.scenarios.readers import CLOSE_WAIT, Subscriber

NO_CONTAINERS = {"ipvs": "systemd is not booted in the user-mode kernel that provides IPVS"}


def make_owner(lab, node, addresses):
    """Moves the addresses to `node`, by making it the only one that the pool selects for a moment."""
    for other in lab.others(node):
        lab.cluster.cli("label", "node", other.name, "edge-")
    for address in addresses.values():
        lab.require(f"{node.name} to own {address}", lambda a=address: lab.responder_problems(a, node))
    lab.select(*lab.others(node))


@scenario("systemd", "restart, stop and poweroff with the packaged unit", excluded=NO_CONTAINERS)
def systemd(lab):
    node = lab.nodes[2]
    lab.start(without_agent=node)
    container = Container(lab, node)
    container.boot()
    lab.require("its endpoint", lambda: differs(lab.ready_endpoints(), names(lab.nodes)))
    lab.select(*lab.nodes)
    lab.create_pool("--node-selector=edge=true")
    addresses = lab.create_load_balancer()
    make_owner(lab, node, addresses)

    held = [Connection(lab.client, address, SERVICE_PORT, lab.nodes[0].name) for address in addresses.values()]
    loads = [lab.start_load(lab.client, address) for address in addresses.values()]
    before = lab.placement(), lab.versions("web")
    container.systemctl("restart", UNIT)
    lab.expect_one_responder("after systemctl restart", addresses)
    lab.expect("systemctl restart moves nothing", differs((lab.placement(), lab.versions("web")), before))
    lab.expect("established connections survive it", [line for connection in held for line in connection.problems()])

    before = lab.versions("web")
    container.systemctl("stop", UNIT)
    # An owner that merely goes silent keeps its addresses for 10 s.
    for address in addresses.values():
        lab.expect_moved(f"systemctl stop hands {address} over", address, node, seconds=3)
    lab.expect_one_responder("after systemctl stop", addresses)
    lab.expect("systemctl stop keeps the endpoints", differs(lab.versions("web"), before))

    container.systemctl("start", UNIT)
    make_owner(lab, node, addresses)
    lab.expect("the unit lets the agent raise a timeout", differs(node.host.sysctl(CLOSE_WAIT), "3600"))
    port = lab.get("public")["spec"]["ports"][0]["nodePort"]
    reader = Subscriber(lab.client, node.ip[4], port, backend=lab.nodes[0].name)
    container.systemctl("poweroff", check=False)
    container.nspawn.wait(120)
    lab.expect("poweroff resets a connection that the host only forwards", differs(reader.is_waiting, False))
    # The node's network and its backend are still there, so nothing but the agent's notice explains this.
    lab.expect_endpoints("poweroff drains the endpoints", lab.others(node), WELL_WITHIN_GRACE_SECONDS)
    for address in addresses.values():
        lab.expect_moved(f"poweroff hands {address} over", address, node, seconds=3)
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=time.monotonic())
