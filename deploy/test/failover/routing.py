"""A client behind the gateway, and the two ways in which the gateway learns the route to a Routed address."""

import re

from deploy.harness.namespaces import WORK
from deploy.harness.network import FAMILIES, Host, Subnet
from deploy.harness.process import Process
from deploy.harness.system import DEPLOY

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
# The gateway is the cloud, so a host that cannot reach it gets no route.
HOOK = """#!/bin/bash
timeout 1 ip netns exec {node} bash -c ': < /dev/tcp/{gateway}/9' 2>&1 | grep -q refused || exit 1
case $1 in *:*) via={ipv6} ;; *) via={ipv4} ;; esac
exec ip route replace "$1" via "$via"
"""


def add_remote_client(lab):
    """Returns a client behind the gateway."""
    remote = Host.create("remote")
    lab.lan.connect("remote", remote, "eth0")
    gateway = lab.lan.add_address("remote", REMOTE, 1)
    remote.add_address("eth0", REMOTE, 2)
    remote.route("add", None, gateway)
    lab.lan.set_forwarding(True)
    lab.lan.set_sysctls({f"ipv{family}/fib_multipath_hash_policy": 1 for family in FAMILIES})
    return remote


def start_bgp(lab, bfd_multiplier=3):
    """Starts BIRD on the gateway, and with the shipped configuration on the nodes."""
    sessions = [
        f"protocol bgp from node {{ neighbor {address} as 65001; ipv{family} {{ import all; export none; }}; }}\n"
        for node in lab.nodes
        for family, address in node.ip.items()
    ]
    _start_bird(lab.lan, ROUTER + "".join(sessions), bfd_multiplier)
    example = re.sub(
        r"(?m)^(define ROUTER_IPV([46]) =).*$", lambda m: f"{m[1]} {lab.lan.ip[int(m[2])]};", EXAMPLE.read_text()
    )
    for node in lab.nodes:
        _start_bird(node.host, example, bfd_multiplier)


def hook_program(node):
    return WORK / f"{node.name}-hook"


def start_hook(lab, node):
    """Starts an address hook that makes the gateway route an address to the node, as a cloud would."""
    program = hook_program(node)
    program.write_text(HOOK.format(node=node.name, gateway=lab.lan.ip[4], ipv4=node.ip[4], ipv6=node.ip[6]))
    program.chmod(0o755)
    command = [lab.cluster.binary, "agent", "--state-dir", node.agent.state, "address-hook", "--program", program]
    return Process(f"hook-{node.name}", *command).start()


def next_hops(lab, address, family):
    """Returns the names of the nodes to which the gateway routes an address."""
    route = lab.lan.run("ip", f"-{family}", "route", "show", address).stdout.split()
    return {node.name for node in lab.nodes if node.ip[family] in route}


def _start_bird(host, configuration, bfd_multiplier):
    file = WORK / f"bird-{host.name}.conf"
    file.write_text(configuration.replace("multiplier 3", f"multiplier {bfd_multiplier}"))
    host.start(file.stem, "bird", "-d", "-c", file, "-s", file.with_suffix(".ctl"))
