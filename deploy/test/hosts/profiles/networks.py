"""Interfaces, routes, forwarding and addresses that differ from a single NIC with a default route."""

import re
import socket
import struct

from deploy.harness.network import FORWARDING, Host, Subnet
from deploy.harness.objects import SERVICE_PORT
from deploy.harness.system import wait_for
from deploy.test.hosts import host_state
from deploy.test.hosts.case import DATABASE_PORT, EXTERNAL_RANGE, INNER, LAN, only
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.traffic import flows, serve

PUBLIC = (Subnet("198.51.100.0/24", "2001:db8:1::/64"), Subnet("203.0.113.0/25", "2001:db8:2::/64"))


@profile("two-nics", "a public NIC with the default route and a private one")
def two_nics(case):
    case.build(forwarding=False)
    provider = Host.create("provider")
    provider.set_forwarding(True)
    # The provider drops packets whose source address is not the customer's.
    provider.set_sysctls({"ipv4/conf/all/rp_filter": 1})
    provider.shell("ip6tables -t raw -A PREROUTING -s fd00::/8 -m rpfilter --invert -j DROP")
    public = {}
    for node, subnet in zip((case.n1, case.n2), PUBLIC, strict=True):
        provider.connect(node.name, node, "public")
        gateway = provider.add_address(node.name, subnet, 1)
        public[node] = node.add_address("public", subnet, 2)
        node.route("replace", None, gateway)
        node.set_sysctls({"ipv4/conf/all/rp_filter": 2})
    serve(provider, DATABASE_PORT, "provider")
    provider.route("add", INNER, public[case.n1])
    case.lan.route("add", PUBLIC[0], case.n1.ip)
    unrelated = [flow for flow in case.ordinary_flows(forwards=()) if flow.name != "to the internet"]
    unrelated += flows("to the provider", case.n1, provider.ip, DATABASE_PORT, "provider", sources=public[case.n1])
    unrelated += flows("from the public to a private network", provider, case.inner.ip, DATABASE_PORT)
    unrelated += flows("from a private to the public network", case.lan, provider.ip, DATABASE_PORT)
    case.start(unrelated)
    paths = case.standard_services()
    for service in (case.local, case.remote):
        for node, addresses in public.items():
            paths += case.to_node_port(provider, node, service, addresses=addresses)
    case.expect_working("Service traffic", paths)
    added = case.n1.add_address("public", PUBLIC[0], 3)
    paths = [
        flow for s in (case.local, case.remote) for flow in case.to_node_port(provider, case.n1, s, addresses=added)
    ]
    case.expect_traffic("NodePorts on an address added later", paths)


def advertise_router(router, lifetime):
    """Sends one router advertisement (RFC 4861, section 4.2) to all hosts of the LAN."""
    with router.entered():
        interface = socket.if_nametoindex("br0")
    with router.socket(6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as sender:
        sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        sender.sendto(struct.pack("!BBHBBHII", 134, 0, 0, 64, 0, lifetime, 0, 0), ("ff02::1", 0, 0, interface))


def has_advertised_route(host):
    return "proto ra" in host.run("ip", "-6", "route", "show", "default").stdout


@profile("no-forwarding", "ip_forward=0 and an advertised IPv6 default route")
def no_forwarding(case):
    case.build(forwarding=False)
    case.n1.route("delete", None, {6: case.lan.ip[6]})

    def follows_router(lifetime):
        advertise_router(case.lan, lifetime)
        return has_advertised_route(case.n1) == (lifetime > 0)

    wait_for("the advertised default route", lambda: follows_router(9000))
    case.start(case.ordinary_flows(forwards=()))
    case.expect_working("Service traffic", case.standard_services())
    case.expect("the advertised default route survives", [] if has_advertised_route(case.n1) else ["it is gone"])
    for lifetime in (0, 9000):
        case.eventually(
            f"the host obeys an advertisement with lifetime {lifetime}",
            lambda lifetime=lifetime: [] if follows_router(lifetime) else ["the default route did not change"],
        )
    case.agents[case.n1].restart()
    case.expect_traffic("Service traffic after an agent restart", case.lasting_paths, settle=False)


@profile("forwarding-later", "the administrator enables forwarding while the agent runs")
def forwarding_later(case):
    case.build(forwarding=False)
    case.start(case.ordinary_flows(forwards=()))
    paths = case.standard_services()
    case.expect_working("Service traffic", paths)
    case.expect_unrelated("before forwarding is enabled")
    case.n1.set_forwarding(True)
    # The kernel copies these settings to every interface, and turns off redirects.
    for name in case.sysctls_before:
        if name in FORWARDING.values() or re.fullmatch(r"ipv[46]/conf/[^/]+/forwarding", name):
            case.sysctls_before[name] = "1"
    case.sysctls_before["ipv4/conf/all/accept_redirects"] = "0"
    case.unrelated = {flow: outcome for flow, outcome in case.unrelated.items() if "forwarded" not in flow.name}
    forwarded = [flow for flow in case.ordinary_flows() if "forwarded" in flow.name]
    if case.expect_traffic("ordinary forwarding works", forwarded):
        case.record_unrelated(forwarded)
    case.expect_working("Service traffic with forwarding enabled", paths)


@profile("no-default-route", "only connected networks")
def no_default_route(case):
    case.build()
    case.n1.route("delete", None, case.lan.ip)
    unassigned = flows("to an unused external address", case.n1, EXTERNAL_RANGE[99], SERVICE_PORT)
    case.start(case.ordinary_flows(online=False) + unassigned)
    paths = case.standard_services()
    external = EXTERNAL_RANGE[10]
    case.cluster.create_services("external", selector={"app": "remote"}, externalIPs=list(external.values()))
    case.lan.route("add", EXTERNAL_RANGE, case.n1.ip)
    for client in (case.n1, case.lan):
        paths += flows(f"{client.name} -> external IP", client, external, SERVICE_PORT, "remote")
    case.expect_working("Service traffic", paths)
    case.n1.route("add", None, case.lan.ip)
    case.expect_working("with a default route", paths)
    case.n1.route("delete", None, case.lan.ip)
    case.expect_working("after the default route is deleted", paths)


def change_address(case, families):
    """Replaces n1's address on the LAN, as a new DHCP lease would."""
    old, new = case.n1.ip, LAN[21]
    case.n1.set_sysctls({"ipv4/conf/eth0/promote_secondaries": 1})
    case.sysctls_before["ipv4/conf/eth0/promote_secondaries"] = "1"
    for family in families:
        prefix = LAN.cidr[family].prefixlen
        case.n1.configure(
            f"address add {new[family]}/{prefix} dev eth0", f"address del {old[family]}/{prefix} dev eth0"
        )
    case.n1.ip = old | {family: new[family] for family in families}
    case.lan.route("replace", INNER, case.n1.ip)
    case.unrelated = {}
    case.record_unrelated(case.ordinary_flows())
    return case.paths(case.local) + case.paths(case.remote)


@profile("address-change-ipv6", "the same in an IPv6 cluster", family=6)
@profile("address-change", "the node's address changes while the agent runs", family=4)
def address_change(case, family):
    # A dual-stack node needs --node-ip, which pins its addresses, so each family has a cluster of its own.
    case.build()
    case.start(case.ordinary_flows(), families=(family,), node_ip=False)
    case.expect_working("Service traffic", case.standard_services())
    case.expect_working("after the address changed", change_address(case, [family]))


@profile("address-pinned", "an address given with --node-ip disappears")
def address_pinned(case):
    case.build()
    case.start(case.ordinary_flows())
    case.expect_working("Service traffic", case.standard_services())
    case.lasting_paths = []
    paths = change_address(case, [6])
    case.expect_traffic("IPv4 is not affected", only(4, paths))
    case.expect_diagnosis("the IPv6 address is gone", case.local, "NodeAddressAssigned")


@profile("host-network-off", "--host-network off without forwarding, then without a default route")
def host_network_off(case):
    case.build(forwarding=False)
    case.start(case.ordinary_flows(forwards=()), "--host-network=off")
    paths = case.standard_services()
    working = case.to_cluster_ip(case.n1, case.remote) + case.to_cluster_ip(case.n2, case.local)
    if not case.expect_traffic("paths that need no forwarding", working):
        return
    case.cluster.program_a_change()
    changed = host_state.changed_sysctls(case.sysctls_before, host_state.sysctls(case.n1))
    case.expect("only IPVS's own sysctls change", [line for line in changed if "/vs/" not in line])
    case.expect_unrelated("without forwarding")

    # IPVS needs neither forwarding nor a default route for some paths. The diagnosis must match either way.
    if case.failing(paths):
        case.expect_diagnosis("forwarding is off", case.remote, "ForwardingEnabled")
    else:
        case.expect_working("without forwarding", paths)
    case.n1.set_forwarding(True)
    case.n1.set_sysctls({"netfilter/nf_conntrack_tcp_be_liberal": 1})
    now = host_state.sysctls(case.n1)
    case.sysctls_before |= {name: value for name, value in now.items() if "/vs/" not in name}
    case.unrelated = {}
    case.record_unrelated(case.ordinary_flows())
    case.expect_working("after the administrator enabled forwarding", paths)

    case.n1.route("delete", None, case.lan.ip)
    if case.failing(paths):
        case.expect_diagnosis("there is no route", case.remote, "ServiceRouteAvailable")
    else:
        case.expect_working("without a default route", paths)
    case.n1.route("add", None, case.lan.ip)
    case.expect_working("after the administrator added a route", paths)
