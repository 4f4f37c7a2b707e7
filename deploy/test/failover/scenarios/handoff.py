"""A false alarm costs nothing: a move keeps the former owner's connections, and a pause refuses nobody."""

import time

from deploy.harness.case import differs
from deploy.harness.load import BusyConnections, Connection
from deploy.harness.network import FAMILIES
from deploy.harness.objects import SERVICE_PORT
from deploy.test.failover.lab import NOT_IN_IPVS, scenario
from deploy.test.failover.scenarios.health import dropping
from deploy.test.failover.scenarios.takeover import expect_all_moved, expect_taken_over, holders

PATIENCE = "fairlead.io/failover-patience"
LONGEST_PAUSE_SECONDS = 3


def start(lab):
    """Starts the cluster. With three servers, the user-mode kernel is so busy that healthy hosts count as dead."""
    lab.start(server_hosts=[lab.add_host("control", 10)] if lab.case.in_vm else None)


def held_per_address(lab):
    # More traffic would leave the user-mode kernel no time for the daemons.
    return 1 if lab.case.in_vm else 4


def hold_at(lab, client, address):
    return BusyConnections(client, address, SERVICE_PORT, held_per_address(lab), rate=1 if lab.case.in_vm else 10)


def hold(lab, addresses):
    return [hold_at(lab, lab.client, address) for address in addresses.values()]


def cut_among(held):
    return [problem for connections in held for problem in connections.stop()]


def expect_reset(lab, name, held):
    def count():
        return sum("reset" in problem for connections in held for problem in connections.problems())

    lab.eventually(name, lambda: differs(count(), held_per_address(lab) * len(held)), seconds=30)


def set_patience(lab, value):
    lab.cluster.cli("annotate", "namespace", "kube-system", f"{PATIENCE}={value}", "--overwrite")


@scenario("paused-owners-local", "the same with externalTrafficPolicy Local", policy="Local")
@scenario("paused-owners", "two owners in a row pause, and lose the address", policy="Cluster")
def paused_owners(lab, policy):
    start(lab)
    addresses = lab.create_load_balancer_on(lab.nodes[2], externalTrafficPolicy=policy)
    loads, held = lab.start_loads(lab.client, addresses), []
    for _ in range(2):
        owner = lab.owner(addresses[4])
        held += hold(lab, addresses)
        with lab.paused(owner):
            # There, observing the takeover takes so long that the owner would count as dead.
            if lab.case.in_vm:
                time.sleep(LONGEST_PAUSE_SECONDS)
            else:
                expect_taken_over(lab, addresses, owner)
        expect_all_moved(lab, addresses, owner)
        lab.expect_endpoints("the host's endpoint is ready again", lab.nodes)
        lab.wait_until_programmed("public")
    lab.expect("no established connection is cut", cut_among(held))
    lab.expect_no_failures("no new connection fails", *loads)


@scenario("planned-moves", "the addresses visit every node, and then every agent restarts")
def planned_moves(lab):
    start(lab)
    first = lab.nodes[2]
    addresses = lab.create_load_balancer_on(first)
    held = []
    for node in (*lab.others(first), first):
        held += hold(lab, addresses)
        for other in lab.nodes:
            lab.cluster.cli("label", "node", other.name, f"edge={str(other is node).lower()}", "--overwrite")
        expected = {address: {node.name} for address in addresses.values()}
        lab.eventually(f"the client uses {node.name}", lambda e=expected: differs(holders(lab, addresses), e))
    # The busy user-mode kernel can take over a minute to clean up after an agent has exited.
    restarted = [] if lab.case.in_vm else lab.nodes
    for node in restarted:
        node.agent.stop()
        node.agent.start()
        lab.wait_until_programmed("public")
    lab.expect("no established connection is cut", cut_among(held))


@scenario("blocked-owner-resets", "an owner that stops forwarding ends its connections", excluded=NOT_IN_IPVS)
def blocked_owner_resets(lab):
    lab.start()
    owner = lab.nodes[2]
    lab.keep_backends(*lab.others(owner))
    addresses = lab.create_load_balancer_on(owner)
    held = hold(lab, addresses)
    with dropping(owner.host, FAMILIES, "mangle", "FORWARD"):
        expect_all_moved(lab, addresses, owner)
        expect_reset(lab, "each connection through it is reset", held)


@scenario("dead-owner-resets", "the connections of an owner that stays dead end, and those before it do not")
def dead_owner_resets(lab):
    lab.start()
    survivor, second, first = lab.nodes
    lab.keep_backends(survivor)
    addresses = lab.create_load_balancer_on(first)
    through_first = hold(lab, addresses)
    for node in (first, survivor):
        lab.cluster.cli("label", "node", node.name, "edge-")
    expected = {address: {second.name} for address in addresses.values()}
    lab.require("the move", lambda: differs(holders(lab, addresses), expected))
    lab.select(survivor)
    lab.wait_until_programmed("public")
    through_second = hold(lab, addresses)
    lab.cut(second)
    expect_reset(lab, "each connection through the dead owner is reset", through_second)
    lab.expect("the connections through the first owner go on", cut_among(through_first))


@scenario("patience", "with the cluster's patience raised, a pause moves nothing", excluded=NOT_IN_IPVS)
def patience(lab):
    lab.start()
    owner = lab.nodes[2]
    addresses = lab.create_load_balancer_on(owner)
    set_patience(lab, "8s")
    # Agents get it with the answer to their next heartbeat.
    time.sleep(6)
    loads, held, before = lab.start_loads(lab.client, addresses), hold(lab, addresses), lab.placement()
    with lab.paused(owner):
        time.sleep(5)
    lab.expect_no_failures("no new connection fails", *loads)
    lab.expect("no established connection is cut", cut_among(held))
    lab.expect("the addresses and the endpoints stay", differs(lab.placement(), before))
    lab.cut(owner)
    for address in addresses.values():
        lab.expect_moved(f"{address} still leaves a dead owner", address, owner, seconds=20)


@scenario("only-endpoint-pauses", "the host of a Service's only endpoint pauses")
def only_endpoint_pauses(lab):
    lab.start()
    user, _, host = lab.nodes
    lab.keep_backends(host)
    service = lab.create_service("closing", annotations={"fairlead.io/close-on-unready": "true"})
    lab.wait_until_programmed("closing")
    addresses = [*lab.web.cluster_ip.values(), *service["spec"]["clusterIPs"]]
    loads = [lab.start_load(user.host, address) for address in addresses]
    held = [hold_at(lab, user.host, address) for address in addresses]
    lab.move_leader(user)
    with lab.paused(host):
        lab.expect_endpoints("the host is found unreachable", [])
        lab.expect("it stays in DNS", differs(lab.in_dns(user), {host.name}))
        time.sleep(1)
    lab.expect_endpoints("it is ready again", [host])
    lab.expect_no_failures("every client waits, and none is refused", *loads)
    lab.expect("no established connection is cut", cut_among(held))


@scenario("flapping", "an address that keeps moving is reported", excluded=NOT_IN_IPVS)
def flapping(lab):
    lab.start()
    addresses = lab.create_load_balancer_on(lab.nodes[2])
    lab.start_loads(lab.client, addresses)
    for _ in range(4):
        owner = lab.owner(addresses[4])
        with lab.paused(owner):
            expect_taken_over(lab, addresses, owner)
        expect_all_moved(lab, addresses, owner)
        lab.expect_endpoints("the host's endpoint is ready again", lab.nodes)
        lab.wait_until_programmed("public")
    lab.expect_output("check reports it", ["has moved more than 3 times", PATIENCE], "check")


@scenario("writer-pauses", "a single active endpoint outlasts a pause, and is replaced when its host is dead")
def writer_pauses(lab):
    writer, next_writer, client = lab.nodes
    start(lab)
    annotations = {"fairlead.io/active-endpoints": "one", "fairlead.io/close-on-unready": "true"}
    address = lab.create_service("db", annotations)["spec"]["clusterIP"]
    lab.wait_until_programmed("db")
    held = hold_at(lab, client.host, address)
    with lab.paused(writer):
        time.sleep(LONGEST_PAUSE_SECONDS)
    # A wrong verdict would have come by then.
    time.sleep(5)
    lab.eventually("it stays the writer", lambda: differs(lab.ready_endpoints("db"), {writer.name}))
    lab.expect("no connection is reset", held.problems())
    lab.cut(writer)
    expect_reset(lab, "its death resets them", [held])
    lab.expect("the next one takes over", differs(lab.ready_endpoints("db"), {next_writer.name}))


@scenario("affinity-moves", "clients with session affinity keep their endpoints when the address moves")
def affinity_moves(lab):
    start(lab)
    owner = lab.nodes[0]
    clients = [lab.add_host(f"client{number}", 100 + number) for number in range(1, 9)]
    addresses = lab.create_load_balancer_on(owner, sessionAffinity="ClientIP")

    def choices():
        pairs = [(client, address) for client in clients for address in addresses.values()]
        return [Connection(client, address, SERVICE_PORT).backend for client, address in pairs]

    before = choices()
    lab.case.expect_exit("the rules read back as written", 0, "why", "public")
    lab.expect("the clients are spread", differs(len(set(before)), len(lab.nodes)))
    lab.cut(owner)
    lab.expect_endpoints("the owner's endpoint leaves", lab.others(owner))
    lab.wait_until_programmed("public")
    moved = [f"{old} to {new}" for old, new in zip(before, choices(), strict=True) if old not in (new, owner.name)]
    lab.expect("only its own clients move", moved)
