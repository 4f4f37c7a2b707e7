"""A Routed pool, with BIRD and the shipped configuration on the nodes, and BIRD on the router."""

import re

from deploy.harness.case import differs
from deploy.harness.namespaces import WORK
from deploy.harness.network import FAMILIES, Host, Subnet
from deploy.harness.system import DEPLOY
from deploy.test.failover.lab import names, scenario

EXAMPLE = DEPLOY / "examples/bird.conf"
POOL = Subnet("192.0.2.0/24", "2001:db8:e::/64")
REMOTE = Subnet("198.51.100.0/24", "2001:db8:c::/64")
ROUTER = """
router id 10.0.0.1;
protocol device {}
protocol bfd { interface "br0" { interval 100 ms; multiplier 3; }; }
protocol kernel { merge paths; ipv4 { export all; }; }
protocol kernel { merge paths; ipv6 { export all; }; }
template bgp node { local as 65000; bfd on; hold time 9; connect delay time 1; error wait time 1, 2; }
"""


def start_bird(host, configuration):
    file = WORK / f"bird-{host.name}.conf"
    file.write_text(configuration)
    host.start(file.stem, "bird", "-d", "-c", file, "-s", file.with_suffix(".ctl"))


def start_routing(lab):
    """Returns a client behind the router."""
    remote = Host.create("remote")
    lab.lan.connect("remote", remote, "eth0")
    gateway = lab.lan.add_address("remote", REMOTE, 1)
    remote.add_address("eth0", REMOTE, 2)
    remote.route("add", None, gateway)
    lab.lan.set_forwarding(True)
    lab.lan.set_sysctls({f"ipv{family}/fib_multipath_hash_policy": 1 for family in FAMILIES})
    sessions = [
        f"protocol bgp from node {{ neighbor {address} as 65001; ipv{family} {{ import all; export none; }}; }}\n"
        for node in lab.nodes
        for family, address in node.ip.items()
    ]
    start_bird(lab.lan, ROUTER + "".join(sessions))
    example = re.sub(
        r"(?m)^(define ROUTER_IPV([46]) =).*$", lambda m: f"{m[1]} {lab.lan.ip[int(m[2])]};", EXAMPLE.read_text()
    )
    for node in lab.nodes:
        start_bird(node.host, example)
    return remote


@scenario("routed", "a Routed pool with BIRD and deploy/examples/bird.conf")
def routed(lab):
    remote = start_routing(lab)
    lab.start()
    lab.create_pool("--mode=Routed", subnet=POOL)
    addresses = lab.create_load_balancer()
    first, second, third = lab.nodes

    def expect_next_hops(name, nodes):
        def problems(family):
            route = lab.lan.run("ip", f"-{family}", "route", "show", addresses[family]).stdout.split()
            return differs({node.name for node in lab.nodes if node.ip[family] in route}, names(nodes))

        for family in FAMILIES:
            lab.eventually(f"{name} (IPv{family})", lambda family=family: problems(family))

    def expect_traffic(name, nodes):
        for family, address in addresses.items():
            load = lab.start_load(remote, address)
            lab.expect_backends(f"{name} (IPv{family})", load, nodes)
            load.stop()

    expect_next_hops("the router has a path through each node", lab.nodes)
    expect_traffic("a client behind the router reaches all backends", lab.nodes)
    lab.cut(third)
    expect_next_hops("a dead node's route is withdrawn", [first, second])
    expect_traffic("the other nodes serve the address", [first, second])
    lab.reconnect(third)
    expect_next_hops("the route returns with the node", lab.nodes)
    lab.cluster.cli("drain", "node", second.name, "--timeout=90s")
    expect_next_hops("a drained node's route is withdrawn", [first, third])
    lab.cluster.cli("delete", "service", "public")
    expect_next_hops("the routes go with the Service", [])
