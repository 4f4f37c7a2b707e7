"""Networks and addresses of the host that lie inside the Service range."""

from deploy.harness.network import FAMILIES, Host, Subnet
from deploy.harness.objects import SERVICE_PORT, service_manifest
from deploy.test.hosts import diagnosis
from deploy.test.hosts.case import DATABASE_PORT, SSH_PORT
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.traffic import flows, serve

OVERLAPPING_LAN = Subnet("10.100.0.0/24", "fd00:96::100/120")
ROUTED = Subnet("10.104.0.0/13", "fd00:96::8000/113")
COVERING = Subnet("10.0.0.0/8", "fd00::/16")
RESOLVER = {4: "10.97.0.53", 6: "fd00:96::5353"}
REMOTE_CLIENT = {4: "10.98.0.7", 6: "fd00:96::7007"}
# One more than the standard Services have ClusterIPs.
SPARE_NETWORKS = [Subnet(f"10.10{number}.0.0/24", f"fd00:96::{number}00/120") for number in range(2, 7)]


def unnamed(names, result):
    lines = diagnosis.describe(result)
    missing = [str(name) for name in names if not any(str(name) in line for line in lines)]
    return [f"not named: {', '.join(missing)}", *lines] if missing else []


def expect_named(case, names):
    case.eventually("check names the overlap", lambda: unnamed(names, case.report("check")))


def expect_named_in_advance(case, names):
    """Without a cluster, only the default Service range is known, so `names` are IPv4."""
    result = case.n1.run("fairlead", "check", "--pre", "--role=agent", "--output=json", check=False)
    case.expect("check --pre names the overlap", unnamed(names, result))


def expect_reserved(case, subnet):
    """Requires that no ClusterIP in `subnet` is handed out, whether it is requested or allocated."""
    for family in FAMILIES:
        address = subnet[77][family]
        manifest = service_manifest(f"explicit-{family}", [family], type="ClusterIP", clusterIP=address)
        result = case.cluster.apply([manifest], check=False)
        refused = result.returncode != 0 and str(subnet.cidr[family]) in result.output
        case.expect(f"ClusterIP {address} is refused with the network's name", [] if refused else [result.output])
        if result.returncode == 0:
            case.cluster.cli("delete", "service", f"explicit-{family}")
    names = [f"allocated-{number}" for number in range(8)]
    addresses = [ip for service in case.cluster.create_services(*names) for ip in service.cluster_ip.values()]
    case.expect("allocation avoids the network", [address for address in addresses if address in subnet])
    case.cluster.cli("delete", "service", *names)


@profile("overlap-lan", "the LAN lies inside the Service range")
def overlap_lan(case):
    case.build(lan=OVERLAPPING_LAN)
    expect_named_in_advance(case, [OVERLAPPING_LAN.cidr[4]])
    case.start(case.ordinary_flows())
    expect_named(case, OVERLAPPING_LAN.cidr.values())
    case.expect_working("Service traffic", case.standard_services())
    expect_reserved(case, OVERLAPPING_LAN)


@profile("overlap-routed", "a routed network, a resolver, a covering route and a distant client")
def overlap_routed(case):
    case.build()
    for addresses in (ROUTED[5], RESOLVER, REMOTE_CLIENT):
        case.lan.add_loopback_address(addresses)
    case.n1.route("add", ROUTED, case.lan.ip)
    case.set_resolvers(*RESOLVER.values())
    for address in RESOLVER.values():
        serve(case.lan, 53, "resolver", address)
    expect_named_in_advance(case, [ROUTED.cidr[4], RESOLVER[4]])
    case.start(
        [
            *case.ordinary_flows(),
            *flows("to the routed network", case.n1, ROUTED[5], DATABASE_PORT, "lan"),
            *flows("forwarded to the routed network", case.inner, ROUTED[5], DATABASE_PORT, "lan"),
            *flows("from the routed network", case.lan, case.n1.ip, SSH_PORT, "n1", sources=ROUTED[5]),
            *flows("to the resolver", case.n1, RESOLVER, 53, "resolver"),
            *flows("from a client behind the gateway", case.lan, case.n1.ip, SSH_PORT, "n1", sources=REMOTE_CLIENT),
        ]
    )
    names = [*ROUTED.cidr.values(), *RESOLVER.values()]
    expect_named(case, names)
    paths = case.standard_services()
    for service in (case.local, case.remote):
        name = f"a client in the Service range -> NodePort of {service.name} on n1"
        paths += flows(name, case.lan, case.n1.ip, service.node_port, service.name, sources=REMOTE_CLIENT)
    case.expect_working("Service traffic", paths)
    expect_reserved(case, ROUTED)
    case.expect_unrelated("with only a default route to the client")

    # A route that is wider than the Service range says nothing about the addresses in it.
    case.n1.route("add", COVERING, case.lan.ip)
    (covered,) = case.cluster.create_services("covered", selector={"app": "remote"})
    case.expect_working("with a covering route", paths + case.paths(covered, "remote"))


def network_without_services(case):
    """ClusterIPs are allocated at random, so any fixed network would sometimes cover one."""
    allocated = [*case.local.cluster_ip.values(), *case.remote.cluster_ip.values()]
    return next(network for network in SPARE_NETWORKS if not any(address in network for address in allocated))


@profile("overlap-later", "a new network covers an existing ClusterIP")
def overlap_later(case):
    case.build()
    case.start(case.ordinary_flows())
    paths = case.standard_services()
    later = network_without_services(case)
    taken = later[80]
    (shadowed,) = case.cluster.create_services(
        "shadowed", selector={"app": "remote"}, clusterIP=taken[4], clusterIPs=list(taken.values())
    )
    case.expect_working("Service traffic", paths + case.paths(shadowed, "remote"))

    neighbour = Host.create("neighbour")
    case.n1.connect("eth2", neighbour, "eth0")
    own = case.n1.add_address("eth2", later, 1)
    neighbour.add_address("eth0", later, 2)
    neighbour.add_address("eth0", later, 80)
    serve(neighbour, SERVICE_PORT, "neighbour")
    unrelated = [
        *flows("to the new network", case.n1, later[2], SERVICE_PORT, "neighbour"),
        *flows("to the neighbour that has the ClusterIP", case.n1, taken, SERVICE_PORT, "neighbour"),
        *flows("from the new network", neighbour, own, SSH_PORT, "n1", sources=later[2]),
    ]
    if case.expect_traffic("the new network is reachable", unrelated):
        case.record_unrelated(unrelated)
    case.expect_diagnosis("the ClusterIP is in the new network", shadowed, "ServiceRangeAvailable")
    case.expect_exit("why exits 0 for a Service outside the network", 0, "why", "remote")
    case.cluster.cli("delete", "service", "shadowed")
    case.expect_working("after the Service is deleted", paths)
    expect_named(case, later.cidr.values())
    expect_reserved(case, later)
