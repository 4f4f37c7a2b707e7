"""An address belongs on a node that can serve it, with or without servers."""

import json
import time

from deploy.harness.case import differs
from deploy.harness.load import Connection
from deploy.harness.network import FAMILIES, Subnet
from deploy.harness.objects import SERVICE_PORT, workloads_directory, write_workload
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, PUBLIC, WELL_WITHIN_GRACE_SECONDS, scenario
from deploy.test.failover.neighbours import claims, mac_address, neighbour_cache, responders
from deploy.test.failover.scenarios.health import dropping
from deploy.test.hosts.case import LAN

# The design allows 3 s. This is still less than the time after which a client's connection attempt fails.
MOVE_SECONDS = 15


def expect_all_moved(lab, addresses, former):
    for address in addresses.values():
        lab.expect_moved(f"{address} moves", address, former, MOVE_SECONDS * (2 if lab.case.in_vm else 1))


def holders(lab, addresses):
    """Returns {address: names of the nodes that the client has in its neighbour cache}, like Lab.announcers."""
    cache, macs = neighbour_cache(lab.client), {node.name: mac_address(node.host, "eth0") for node in lab.nodes}
    return {address: {name for name in macs if macs[name] == cache.get(address)} for address in addresses.values()}


def expect_taken_over(lab, addresses, former):
    """Like `expect_all_moved`, for when the status cannot follow. The client must be sending."""
    lab.eventually(
        "a successor announces each address",
        lambda: [f"{a}: {nodes}" for a, nodes in holders(lab, addresses).items() if nodes in ({former.name}, set())],
        MOVE_SECONDS,
    )


@scenario("owner-cannot-forward", "the owner's firewall drops forwarded packets", NOT_IN_IPVS, rule="FORWARD")
@scenario(
    "owner-blocked", "an unknown firewall rule blocks the owner", rule=f"PREROUTING -p tcp --dport {SERVICE_PORT}"
)
def owner_blocked(lab, rule):
    lab.start()
    owner = lab.nodes[2]
    addresses = lab.create_load_balancer_on(owner)
    loads = lab.start_loads(lab.client, addresses)
    with dropping(owner.host, FAMILIES, "mangle", rule):
        expect_all_moved(lab, addresses, owner)
        lab.expect_no_failures("no new connection fails", *loads, in_flight_until=time.monotonic())
        lab.expect_one_responder("after the move", addresses)
        before = lab.placement()
    lab.case.expect_exit("why exits 0 without the rule", 0, "why", "public")
    lab.expect("no address moves back", differs(lab.placement(), before))


@scenario("client-link-silent", "the owner's link to the clients passes nothing, but keeps its carrier")
def client_link_silent(lab):
    lab.add_public_network()
    lab.start()
    owner = lab.nodes[2]
    addresses = lab.create_load_balancer_on(owner, PUBLIC)
    loads, before = lab.start_loads(lab.client, addresses), lab.versions("web")
    lab.lan.configure(f"link set {owner.name}-public nomaster")
    cut = time.monotonic()
    expect_all_moved(lab, addresses, owner)
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=cut)
    owners = lab.announcers()
    lab.lan.configure(f"link set {owner.name}-public master br1")
    for address in addresses.values():
        lab.eventually(
            f"with the link back, only the owner answers for {address}",
            lambda a=address: lab.responder_problems(a, lab.owner(a), bridge="br1", device="eth1"),
        )
    lab.expect("no address moves back", differs(lab.announcers(), owners))
    lab.expect("the endpoints stay", differs(lab.versions("web"), before))


@scenario("second-link-multipath", "the same with a multipath default route", NOT_IN_IPVS, multipath=True)
@scenario("second-link-dies", "the pool is outside all subnets, and the link to the clients dies", multipath=False)
def second_link_dies(lab, multipath):
    outside = Subnet("198.51.100.0/24", "2001:db8:f::/64")
    lab.add_public_network()
    for family, network in outside.cidr.items():
        lab.client.configure(f"route add {network} dev eth1")
        for node in lab.nodes if multipath else ():
            hops = " ".join(f"nexthop via {subnet[1][family]}" for subnet in (LAN, PUBLIC))
            node.host.run("ip", f"-{family}", "route", "replace", "default", *hops.split())
    lab.start()
    owner = lab.nodes[2]
    addresses = lab.create_load_balancer_on(owner, outside)
    loads = lab.start_loads(lab.client, addresses)
    # The successors must have heard the owner on both networks.
    time.sleep(3)
    lab.lan.configure(f"link set {owner.name}-public down")
    cut = time.monotonic()
    expect_all_moved(lab, addresses, owner)
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=cut)


@scenario("only-link-dies", "the only node on the pool's network loses its link to it", excluded=NOT_IN_IPVS)
def only_link_dies(lab):
    lab.add_public_network()
    owner = lab.nodes[2]
    for node in lab.others(owner):
        node.host.configure("link delete eth1")
    lab.start()
    lab.create_load_balancer_on(owner, PUBLIC)
    lab.lan.configure(f"link set {owner.name}-public down")
    lab.expect_output("why names the link", ["eth1 has no carrier"], "why", "public")
    lab.lan.configure(f"link set {owner.name}-public up")
    lab.case.expect_exit("why exits 0 with the link back", 0, "why", "public")


@scenario("shared-address", "one of two Local Services at an address loses its last pod", excluded=NOT_IN_IPVS)
def shared_address(lab):
    lab.start()
    write_workload(lab.nodes[0].host, "other", BACKEND_PORT)
    lab.create_pool()
    spec = {"annotations": {"fairlead.io/allow-shared-ip": "edge"}, "externalTrafficPolicy": "Local"}
    addresses = lab.create_load_balancer(**spec)
    ports = [{"name": "tcp", "port": SERVICE_PORT + 1, "targetPort": "tcp"}]
    shared = lab.create_load_balancer("other", selector={"app": "other"}, ports=ports, **spec)
    lab.expect("they share the addresses", differs(shared, addresses))
    written = lab.cluster.cli("replace", "-f", "-", stdin=json.dumps(lab.get("other"))).output
    lab.expect("a write warns about the sharing", [written] * ("select different pods" not in written))
    loads = lab.start_loads(lab.client, addresses)
    (workloads_directory(lab.nodes[0].host) / "other.json").unlink()
    lab.eventually(
        "the other Service says why it is down", lambda: differs(lab.announcement("other")["status"], "False")
    )
    lab.expect_reachable_from_scratch("the healthy Service", addresses)
    lab.expect_no_failures("none of its connections fails", *loads)


def start_local(lab):
    """Returns the owner, the only other node with a backend, the addresses and loads for them."""
    lab.start()
    _, other, owner = lab.nodes
    lab.keep_backends(other, owner)
    addresses = lab.create_load_balancer_on(owner, externalTrafficPolicy="Local")
    return owner, other, addresses, lab.start_loads(lab.client, addresses)


def expect_served_by(lab, name, loads, node):
    for family, load in zip(FAMILIES, loads, strict=True):
        lab.eventually(
            f"{name} (IPv{family})",
            lambda f=family, load=load: differs(
                {(a.backend or a.error, a.source) for a in load.next(20)}, {(node.name, lab.client.ip[f])}
            ),
        )


@scenario("local-backend-dies", "externalTrafficPolicy Local: the owner's only backend is killed")
def local_backend_dies(lab):
    owner, other, addresses, loads = start_local(lab)
    owner.backend.kill()
    expect_all_moved(lab, addresses, owner)
    expect_served_by(lab, "the other backend serves, and sees the client's address", loads, other)
    owner.backend.start()
    lab.case.expect_exit("why exits 0 with the backend back", 0, "why", "public")
    other.backend.kill()
    expect_served_by(lab, "the restarted backend takes over when the other dies", loads, owner)


@scenario("local-drain", "externalTrafficPolicy Local: both pods are drained in turn")
def local_drain(lab):
    owner, other, addresses, loads = start_local(lab)
    held = [Connection(lab.client, address, SERVICE_PORT) for address in addresses.values() for _ in range(3)]
    drained = lab.cluster.cli("drain", "pod", f"web-{owner.name}", "--grace=10m")
    lab.expect("the drain warns of the NodePort", differs("to its NodePort" in drained.stderr, True))
    expect_served_by(lab, "new connections reach the other pod, with the client's address", loads, other)
    lab.expect("established connections continue", [line for connection in held for line in connection.problems()])
    # It exits with 1, because the last pod still gets new connections.
    lab.cluster.cli("drain", "pod", f"web-{other.name}", "--grace=10m", "--force", check=False)
    lab.wait_until_programmed("public")
    lab.expect_reachable_from_scratch("with the last pod draining", addresses)
    lab.expect("they still continue", [line for connection in held for line in connection.problems()])
    lab.expect_no_failures("no connection fails", *loads)


@scenario("partition-without-servers", "two owners meet again while no server runs", NOT_IN_IPVS, carrier=True)
@scenario("takeover", "the owner dies while no server runs", carrier=False)
def takeover(lab, carrier):
    lab.start()
    owner = lab.nodes[2]
    addresses = lab.create_load_balancer_on(owner)
    loads, moves = lab.start_loads(lab.client, addresses), lab.placement()["moves"]
    for node in lab.nodes:
        node.server.kill()
    cut = lab.cut(owner, carrier)
    expect_taken_over(lab, addresses, owner)
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=cut)
    taken = holders(lab, addresses)

    loads = lab.start_loads(lab.client, addresses)
    lab.reconnect(owner)
    for address in addresses.values():
        successors = [node for node in lab.nodes if node.name in taken[address]]
        lab.eventually(
            f"with the former owner back, only its successor answers for {address}",
            lambda a=address, nodes=successors: lab.responder_problems(a, *nodes),
        )
    for node in lab.nodes:
        node.server.start()
    lab.eventually("the status catches up", lambda: differs(lab.announcers(), taken))
    lab.expect_one_responder("with the servers back", addresses)
    moves = lab.placement()["moves"][len(moves) :]
    lab.expect("each address has moved once", differs([sum(a in move for move in moves) for a in taken], [1, 1]))
    lab.expect("the client keeps its entries", differs(holders(lab, addresses), taken))
    lab.expect_no_failures("the return disturbs no connection", *loads)


@scenario("two-nodes-die", "two of three nodes die, and their server does not", NOT_IN_IPVS, quorum=True)
@scenario("two-hosts-die", "two of three hosts die, and the quorum with them", quorum=False)
def two_hosts_die(lab, quorum):
    lab.start(server_hosts=[lab.add_host("control", 10)] if quorum else None)
    owner, second, survivor = lab.nodes
    addresses = lab.create_load_balancer_on(owner)
    loads = lab.start_loads(lab.client, addresses)
    lab.lan.configure(*(f"link set {node.name} down" for node in (owner, second)))
    cut = time.monotonic()
    expect_taken_over(lab, addresses, owner)
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=cut)
    expected = {address: {survivor.name} for address in addresses.values()}
    if quorum:
        lab.eventually("the status follows despite the mass failure", lambda: differs(lab.announcers(), expected))
    for node in (owner, second):
        lab.reconnect(node)
    lab.eventually("the survivor keeps the addresses", lambda: differs(lab.announcers(), expected))
    lab.expect_one_responder("with the hosts back", addresses)


@scenario("many-addresses", "75 addresses per family move, and the switch limits ARP and NDP", excluded=NOT_IN_IPVS)
def many_addresses(lab):
    lab.start()
    _, successor, owner = lab.nodes
    numbers = range(125, 200)
    addresses = [LAN[number][family] for number in numbers for family in FAMILIES]
    ranges = ",".join(f"{LAN[numbers[0]][family]}-{LAN[numbers[-1]][family]}" for family in FAMILIES)
    lab.select(owner)
    lab.cluster.cli("create", "addresspool", "lan", "--addresses", ranges, "--node-selector=edge=true")
    for number in numbers:
        lab.create_service(f"public{number}", type="LoadBalancer")
    lab.select(successor)
    for address in addresses:
        lab.require(f"a connection to {address}", lambda a=address: lab.reach_problems(lab.client, a))
    lab.wait_until_programmed(f"public{numbers[-1]}")

    limit = "limit rate over 50/second burst 50 packets drop"
    kinds = ("ether type arp", "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }")
    rules = "".join(f'iifname "{successor.name}" {kind} {limit}; ' for kind in kinds)
    lab.lan.run("nft", f"table bridge limits {{ chain ports {{ type filter hook prerouting priority 0; {rules}}}; }}")
    lab.cut(owner)
    mac = mac_address(successor.host, "eth0")

    def stale():
        cache = neighbour_cache(lab.client)
        return [address for address in addresses if cache.get(address) != mac]

    # The client is idle, so only announcements change its cache.
    lab.eventually("the client learns the new owner of every address", stale, WELL_WITHIN_GRACE_SECONDS)


@scenario("stalled-owner", "the owner's agent resumes after its addresses have moved", excluded=NOT_IN_IPVS)
def stalled_owner(lab):
    lab.start()
    owner = lab.nodes[2]
    addresses = lab.create_load_balancer_on(owner)
    owner.agent.freeze()
    loads = []
    for address in addresses.values():
        lab.expect_moved(f"{address} moves", address, owner, WELL_WITHIN_GRACE_SECONDS)
        loads.append(lab.start_load(lab.client, address))
        # The request waits in the stalled agent's socket.
        responders(lab.lan, "br0", address)
    owners = lab.announcers()
    claimed = claims(lab.lan, owner.name, lambda: owner.agent.resume(), seconds=6)
    lab.expect("it neither answers nor announces", sorted(claimed & set(addresses.values())))
    lab.expect_one_responder("afterwards", addresses)
    lab.expect("no address moves back", differs(lab.announcers(), owners))
    lab.expect_no_failures("no connection fails", *loads)
