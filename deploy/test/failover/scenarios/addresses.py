"""LoadBalancer addresses that one node announces with ARP and NDP."""

import re
import socket
import time

from deploy.harness.case import differs
from deploy.harness.load import Connection
from deploy.harness.network import FAMILIES, family_of
from deploy.harness.objects import SERVICE_PORT, service_manifest, workloads_directory, write_workload
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, PUBLIC, WELL_WITHIN_GRACE_SECONDS, names, scenario
from deploy.test.hosts.traffic import flows, serve

ECHO_PORT, SSH_PORT = 8081, 22


def start(lab):
    """Returns {family: address} of the Service `public`."""
    lab.start()
    lab.create_pool()
    return lab.create_load_balancer()


def refusal_problems(client, address, port):
    with client.socket(family_of(address), socket.SOCK_STREAM) as connection:
        connection.settimeout(5)
        try:
            connection.connect((address, port))
        except ConnectionRefusedError:
            return []
    return ["the connection was accepted"]


def redirects_received(host):
    """Returns the families in which the host has received an ICMP redirect."""
    counters = host.run("nstat", "-asz", "IcmpInRedirects", "Icmp6InRedirects").stdout
    return {6 if six else 4 for six in re.findall(r"Icmp(6?)InRedirects +[1-9]", counters)}


@scenario("no-forwarding", "LoadBalancer addresses on hosts that do not forward packets", forwarding=False)
@scenario("load-balancer", "TCP and UDP from outside, over IPv4 and IPv6", forwarding=True)
def load_balancer(lab, forwarding):
    for node in lab.nodes:
        node.host.set_forwarding(forwarding)
        lab.case.add_backend(node.host, "echo", ECHO_PORT)
        serve(node.host, SSH_PORT, node.name)
    lab.start()
    lab.create_pool()
    addresses = lab.create_load_balancer(**service_manifest("echo", FAMILIES)["spec"])
    clients = [lab.client, *(node.host for node in lab.nodes)]
    paths = [flow for host in clients for flow in flows(f"from {host.name}", host, addresses, SERVICE_PORT, "echo")]
    lab.case.expect_traffic("the addresses work", paths)
    lab.expect_one_responder("at first", addresses)
    for address in addresses.values():
        lab.eventually(
            f"{address} does not expose the host's ports", lambda a=address: refusal_problems(lab.client, a, SSH_PORT)
        )
    # An IPv6 router sends redirects for the backend's own address, as it does for a NodePort.
    redirects = redirects_received(lab.client) - ({6} if forwarding else set())
    lab.expect("the client gets no ICMP redirects", differs(redirects, set()))
    lab.expect_output("get shows the addresses", addresses.values(), "get", "service", "public")
    lab.case.expect_exit("why finds nothing wrong", 0, "why", "public")

    lab.cluster.cli("delete", "service", "public")
    for address in addresses.values():
        lab.eventually(f"nobody answers for the released {address}", lambda a=address: lab.responder_problems(a))


@scenario("policy-local", "externalTrafficPolicy Local: the owner follows the endpoint")
def policy_local(lab):
    lab.start()
    lab.create_pool()
    _, first, second = lab.nodes
    write_workload(first.host, "edge", BACKEND_PORT)
    lab.create_service("edge", selector={"app": "edge"})
    lab.require("the endpoint", lambda: differs(lab.ready_endpoints("edge"), {first.name}))
    addresses = lab.create_load_balancer(selector={"app": "edge"}, externalTrafficPolicy="Local")
    loads = lab.start_loads(lab.client, addresses)

    def expect_served_by(node):
        for (family, address), load in zip(addresses.items(), loads, strict=True):
            lab.eventually(f"{node.name} answers for {address}", lambda a=address: lab.responder_problems(a, node))
            seen = {(attempt.backend, attempt.source) for attempt in load.next(20)}
            lab.expect("its backend sees the client's address", differs(seen, {(node.name, lab.client.ip[family])}))

    expect_served_by(first)
    write_workload(second.host, "edge", BACKEND_PORT)
    lab.require("two endpoints", lambda: differs(lab.ready_endpoints("edge"), names([first, second])))
    expect_served_by(first)
    (workloads_directory(first.host) / "edge.json").unlink()
    lab.expect_moved("the address leaves with the endpoint", addresses[4], first)
    expect_served_by(second)
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=time.monotonic())


@scenario("drain", "the owner is drained under load")
def drain(lab):
    addresses = start(lab)
    loads = lab.start_loads(lab.client, addresses)
    for address in addresses.values():
        owner = lab.owner(address)
        lab.cluster.cli("drain", "node", owner.name, "--timeout=90s")
        lab.expect_moved(f"{address} moves", address, owner)
        lab.expect_one_responder("after the drain", addresses)
        owners = lab.announcers()
        lab.cluster.cli("drain", "node", owner.name, "--undo")
        lab.expect("no address moves back", differs(lab.announcers(), owners))
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=time.monotonic())


@scenario("partition", "the owner is cut off without noticing, and the partition heals", carrier=True, leads=False)
@scenario("owner-and-leader-die", "the owner's host is the leader's too", NOT_IN_IPVS, carrier=False, leads=True)
@scenario("owner-dies", "the owner's link goes down, and returns", carrier=False, leads=False)
def owner_dies(lab, carrier, leads):
    addresses = start(lab)
    for address in addresses.values():
        victim = lab.owner(address)
        lab.move_leader(victim if leads else lab.others(victim)[0])
        load = lab.start_load(lab.client, address)
        cut = lab.cut(victim, carrier)
        lab.expect_moved(
            f"{address} moves long before the grace period is over", address, victim, WELL_WITHIN_GRACE_SECONDS
        )
        # The client has the former owner in its neighbour cache, so this needs the announcement.
        lab.expect_no_failures("no new connection fails", load, in_flight_until=cut)

        owners = lab.announcers()
        load = lab.start_load(lab.client, address)
        lab.reconnect(victim)
        lab.expect_endpoints("the host returns", lab.nodes)
        lab.expect_one_responder("after the return", addresses)
        lab.expect("no address moves back", differs(lab.announcers(), owners))
        lab.expect_no_failures("the return disturbs no connection", load)
        if lab.case.short:
            break


@scenario("agent-restart", "the owner's agent restarts, and later stays stopped")
def agent_restart(lab):
    addresses = start(lab)
    owner = lab.owner(addresses[4])
    lab.expect("only the owner answers for a new address", lab.responder_problems(addresses[4], owner))
    remote = lab.others(owner)[0].name
    held = [Connection(lab.client, address, SERVICE_PORT, remote) for address in addresses.values()]
    loads = lab.start_loads(lab.client, addresses)
    before = lab.placement()
    for stop in (owner.agent.stop, owner.agent.kill):
        stop()
        owner.agent.start()
        lab.require("the agent", lambda: differs(lab.metric(owner, "fairlead_agent_connected"), 1))
        lab.expect_one_responder("after a restart", addresses)
    lab.expect("a restart moves nothing", differs(lab.placement(), before))
    lab.expect("established connections survive", [line for connection in held for line in connection.problems()])
    lab.expect_no_failures("no connection fails", *loads)

    owner.agent.kill()
    lab.expect_moved("the address leaves an agent that stays away", addresses[4], owner, WELL_WITHIN_GRACE_SECONDS)
    lab.expect("its endpoint stays", differs(lab.ready_endpoints(), names(lab.nodes)))
    lab.expect_reachable_from_scratch("with the agent stopped", addresses)


@scenario("no-quorum", "the owner keeps answering without servers, also after a restart", excluded=NOT_IN_IPVS)
def no_quorum(lab):
    addresses = start(lab)
    owners = {address: lab.owner(address) for address in addresses.values()}
    owner, before = owners[addresses[4]], lab.placement()
    loads = lab.start_loads(lab.client, addresses)

    def expect_answers(when):
        for address, node in owners.items():
            lab.eventually(
                f"{when}: the owner answers for {address}", lambda a=address, n=node: lab.responder_problems(a, n)
            )
        lab.expect_reachable_from_scratch(when, addresses)

    for node in lab.others(owner):
        node.server.kill()
    # Longer than an owner may be silent.
    time.sleep(12)
    expect_answers("without a quorum")
    lab.expect_no_failures("no connection fails", *loads)
    owner.server.kill()
    owner.agent.stop()
    owner.agent.start()
    expect_answers("after a restart without servers")
    for node in lab.nodes:
        node.server.start()
    for node in lab.nodes:
        lab.require("the agents", lambda node=node: differs(lab.metric(node, "fairlead_agent_connected"), 1))
    expect_answers("with the servers back")
    lab.eventually("nothing has moved", lambda: differs(lab.placement(), before))


@scenario("second-interface", "the pool is on a second network, and the owner's link to it goes down")
def second_interface(lab):
    lab.add_public_network()
    lab.start()
    lab.create_pool(subnet=PUBLIC)
    addresses = lab.create_load_balancer()
    loads = lab.start_loads(lab.client, addresses)
    owner, before = lab.owner(addresses[4]), lab.versions("web")

    def expect_owners_answer(when):
        for address in addresses.values():
            lab.eventually(
                f"{when}: only the owner answers for {address}",
                lambda a=address: lab.responder_problems(a, lab.owner(a), bridge="br1", device="eth1"),
            )

    expect_owners_answer("at first")
    lab.lan.configure(f"link set {owner.name}-public down")
    cut = time.monotonic()
    lab.expect_moved("the address moves", addresses[4], owner)
    expect_owners_answer("after the move")
    lab.expect_no_failures("no new connection fails", *loads, in_flight_until=cut)
    lab.expect("the endpoints stay", differs(lab.versions("web"), before))
