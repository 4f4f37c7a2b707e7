"""A `Local` Service whose outside connections are spread over the nodes, which reply directly."""

import collections
import contextlib
import json
import socket
import time

from deploy.harness.case import catching, differs
from deploy.harness.load import BusyConnections, Connection
from deploy.harness.network import FAMILIES, family_of
from deploy.harness.objects import SERVICE_PORT, policy_manifest, write_workload
from deploy.test.failover import routing
from deploy.test.failover.faults import source_check_rules
from deploy.test.failover.lab import BACKEND_PORT, names
from deploy.test.failover.lab import scenario as lab_scenario
from deploy.test.failover.scenarios.handoff import cut_among
from deploy.test.failover.scenarios.pairs import BOTH_PROTOCOLS
from deploy.test.failover.scenarios.takeover import expect_taken_over
from deploy.test.hosts.case import LAN

SPREAD = "fairlead.io/spread"
NO_IPVS = {"ipvs": "a node in IPVS mode does not take part"}
# With so many connections, chance leaves out none of four nodes.
SAMPLE = 60
NARROW_MTU = 1280
USUAL_MTU = 1500
# Longer than a node needs to follow a change, including its probes.
SETTLING_SECONDS = 2


def scenario(name, summary, **arguments):
    return lab_scenario(name, summary, excluded=NO_IPVS, **arguments)


def start(lab, backends=None, server_hosts=None, **spec):
    """Returns the addresses once the first node, which owns them, spreads over all `backends`."""
    lab.start(server_hosts=server_hosts)
    lab.keep_backends(*(backends or lab.nodes))
    spec |= {"ports": BOTH_PROTOCOLS, "externalTrafficPolicy": "Local", "annotations": {SPREAD: "true"}}
    addresses = lab.create_load_balancer_on(lab.nodes[0], **spec)
    if "sessionAffinity" in spec:
        time.sleep(SETTLING_SECONDS)
    else:
        expect_spread(lab, "at first", addresses, backends or lab.nodes)
    return addresses


def ask(host, address, kind=socket.SOCK_STREAM, source=None, padding=0):
    """Makes one request, and returns the backend's name and the address that it has seen."""
    with host.socket(family_of(address), kind) as connection:
        connection.settimeout(3)
        connection.bind((source or "", 0))
        connection.connect((address, SERVICE_PORT))
        connection.sendall(b"request" + b" " * padding + b"\n")
        return tuple(connection.recv(512).decode().split())


def backends_of(host, address, count=SAMPLE, **request):
    return collections.Counter(ask(host, address, **request)[0] for _ in range(count))


def expect_spread(lab, name, addresses, nodes, client=None):
    for address in addresses.values():
        lab.eventually(
            f"{name}, {address} is spread over {sorted(names(nodes))}",
            lambda address=address: differs(set(backends_of(client or lab.client, address)), names(nodes)),
        )


def hold_on(lab, addresses, nodes):
    """Returns busy connections to each of `nodes`."""
    targets = [(address, node.name) for address in addresses.values() for node in nodes]
    return [BusyConnections(lab.client, address, SERVICE_PORT, 5, 4, backend) for address, backend in targets]


def add_backend(node, **fields):
    write_workload(node.host, "web", BACKEND_PORT, **fields)


def download(host, address):
    """Has a backend send segments of full size."""
    requests = 5000
    with host.socket(family_of(address), socket.SOCK_STREAM) as connection:
        connection.settimeout(5)
        connection.connect((address, SERVICE_PORT))
        connection.sendall(b"\n" * requests)
        while requests:
            requests -= connection.recv(1 << 16).count(b"\n")
    return []


@scenario("spread", "all nodes serve by their weights, see the client, and learn the path MTU")
def spread(lab):
    remote = routing.add_remote_client(lab)
    addresses = start(lab)
    # Only the gateway knows that the link is narrow.
    lab.lan.configure(f"link set remote mtu {NARROW_MTU}")
    for family, address in addresses.items():
        expected = {(node.name, routing.REMOTE[2][family]) for node in lab.nodes}
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            answers = {ask(remote, address, kind) for _ in range(SAMPLE)}
            lab.expect(f"all backends see the client of {address}, with {kind.name}", differs(answers, expected))
        large = backends_of(lab.client, address, kind=socket.SOCK_DGRAM, padding=4000)
        lab.expect(f"fragmented datagrams to {address} reach all backends", differs(set(large), names(lab.nodes)))
        stalled = [it for _ in range(SAMPLE // 3) for it in catching(lambda address=address: download(remote, address))]
        lab.expect(f"downloads from {address} pass a narrow link", stalled)
    lab.expect_output("why says so", ["spreads outside connections"], "why", "public")

    held = hold_on(lab, addresses, lab.nodes)
    for node in lab.nodes:
        node.host.run("conntrack", "--flush")
    lab.expect("a flush of conntrack cuts no connection", cut_among(held))

    heavy = lab.nodes[2]
    add_backend(heavy, annotations={"fairlead.io/weight": "6"})

    def share_problems():
        share = backends_of(lab.client, addresses[4], 400)[heavy.name] / 400
        return [f"its share is {share:.0%}"] * (not 0.62 < share < 0.88)

    lab.eventually("a node with six of eight weights gets about three quarters", share_problems)

    lab.cluster.cli("annotate", "service", "public", f"{SPREAD}-")
    expect_spread(lab, "without the annotation", addresses, lab.nodes[:1])
    for node in lab.nodes:
        lab.eventually(
            f"no rule for spreading is left on {node.name}",
            lambda node=node: [it for it in node.host.run("nft", "list ruleset").stdout.split() if "spread" in it],
        )


@scenario("spread-bridged", "the nodes' uplinks are bridges, whose frames pass the IP rules")
def spread_bridged(lab):
    for node in lab.nodes:
        node.host.configure("link set eth0 down", "link set eth0 name port0", "address flush dev port0")
        node.host.configure("link add eth0 up type bridge", "link set port0 up master eth0")
        node.host.add_address("eth0", LAN, 11 + lab.nodes.index(node))
        node.host.route("add", None, lab.lan.ip)
        node.host.set_sysctls({f"bridge/bridge-nf-call-{program}": 1 for program in ("iptables", "ip6tables")})
    owner, *others = lab.nodes
    addresses = start(lab)
    held = hold_on(lab, addresses, others)
    lab.cut(owner, carrier=True)
    expect_spread(lab, "after the owner's death", addresses, others)
    lab.expect("no connection is cut", cut_among(held))
    lab.expect_reachable_from_scratch("on a bridge", addresses)


@scenario("spread-counted", "top counts each connection once, and a refusal is retried on another node")
def spread_counted(lab):
    addresses = start(lab)
    lab.create_load_balancer("counted", externalTrafficPolicy="Local", annotations={SPREAD: "true"})
    address = min(lab.announcers("counted"), key=family_of)
    time.sleep(SETTLING_SECONDS)
    lab.expect("it is spread", differs(set(backends_of(lab.client, address)), names(lab.nodes)))

    def count():
        ports = json.loads(lab.case.report("top", "--once").stdout)["ports"]
        return sum(row["connections"] for row in ports if row["service"] == "counted")

    lab.eventually("each connection is counted once", lambda: differs(count(), SAMPLE))

    loads = lab.start_loads(lab.client, addresses)
    for node in reversed(lab.nodes):
        node.backend.kill()
        killed_at = time.monotonic()
        time.sleep(SETTLING_SECONDS)
        node.backend.start()
        refused = [it.error for load in loads for it in load.attempts(killed_at) if it.error and not it.connected]
        lab.expect(f"no client is refused while the backend of {node.name} is away", refused)
        expect_spread(lab, f"after the restart on {node.name}", addresses, lab.nodes)


@scenario("spread-pair", "connections outlast the host with the address and the only server", nodes=2)
def spread_pair(lab):
    owner, survivor = lab.nodes
    addresses = start(lab, server_hosts=[owner.host])
    held = hold_on(lab, addresses, [survivor])
    for _ in range(3):
        owner.host.shell("nft flush ruleset")
        time.sleep(SETTLING_SECONDS)
    lab.expect("a flush of the owner's rules cuts no connection", [it for each in held for it in each.problems()])
    # In iptables mode, a repair may take so long that the owner loses its share and the address for a while.
    expect_spread(lab, "after the flushes", addresses, lab.nodes)
    lab.cluster.cli("move", "service/public", "--to", owner.name)
    doomed = Connection(lab.client, addresses[4], SERVICE_PORT, owner.name)
    lab.cut(owner, carrier=True)
    for process in (owner.agent, owner.server, owner.backend):
        process.kill()
    expect_taken_over(lab, addresses, owner)
    lab.expect("a connection to the dead host is reset", differs("reset" in "".join(doomed.problems()), True))

    owner.host.shell("nft flush ruleset; conntrack --flush")
    lab.reconnect(owner)
    for process in (owner.backend, owner.server, owner.agent):
        process.start()
    expect_spread(lab, "after its reboot", addresses, lab.nodes)
    lab.expect("no connection to the survivor is cut", cut_among(held))


class Flows:
    """UDP flows, each of which has to stay with its first backend."""

    def __init__(self, lab, addresses):
        self._backends = {}
        for address in list(addresses.values()) * 20:
            flow = lab.client.socket(family_of(address), socket.SOCK_DGRAM)
            flow.settimeout(3)
            flow.connect((address, SERVICE_PORT))
            self._backends[flow] = self._ask(flow)

    def problems(self):
        answers = [(first, self._ask(flow)) for flow, first in self._backends.items()]
        return [f"a flow moved from {first} to {now}" for first, now in answers if first != now]

    @staticmethod
    def _ask(flow):
        flow.send(b"request\n")
        return flow.recv(512).decode().partition(" ")[0]


@scenario("spread-changes", "connections outlast new endpoints, restarts, a drain, a pause and stale rules", nodes=4)
def spread_changes(lab):
    owner, second, third, latecomer = lab.nodes
    addresses = start(lab, backends=lab.others(latecomer))
    held = hold_on(lab, addresses, [second, third])
    flows = Flows(lab, addresses)

    def expect_kept(event):
        lab.expect(f"{event} moves no UDP flow", flows.problems())
        lab.expect(f"{event} cuts no connection", [problem for each in held for problem in each.problems()])

    add_backend(latecomer)
    expect_spread(lab, "with a further endpoint", addresses, lab.nodes)
    expect_kept("a further endpoint")
    for node in lab.nodes:
        node.agent.stop()
        node.agent.start()
        expect_kept(f"the restart of {node.name}'s agent")
        lab.wait_until_programmed("public")

    lab.cluster.cli("drain", "node", third.name, "--grace=10m")
    expect_spread(lab, "during a drain", addresses, lab.others(third))
    expect_kept("a drain")
    lab.cluster.cli("drain", "node", third.name, "--undo")
    expect_spread(lab, "after the drain", addresses, lab.nodes)
    with lab.paused(second):
        time.sleep(2)
    time.sleep(SETTLING_SECONDS)
    lab.expect_endpoints("the paused host's endpoint is ready again", lab.nodes)
    expect_spread(lab, "after a pause", addresses, lab.nodes)
    # At any Service, UDP flows leave a silent host, and end with the pod of a drained one.
    flows = Flows(lab, addresses)
    expect_kept("a pause")
    # At any Service, a flush ends the node's own connections if their endpoint sends before the rules are back.
    latecomer.host.shell("nft flush ruleset")
    time.sleep(SETTLING_SECONDS)
    expect_spread(lab, "after a flush on another node", addresses, lab.nodes)
    expect_kept("a flush on another node")

    lab.expect("the address has stayed", differs(lab.owner(addresses[4]).name, owner.name))
    latecomer.agent.freeze()
    lab.cut(owner)
    expect_spread(lab, "after the owner's death", addresses, lab.others(owner))
    lab.expect("the owner's death beside a node with stale rules cuts no connection", cut_among(held))


def reload_saved_rules(host):
    """Saves the rules and loads them again. nft cannot load all that iptables writes, so each takes its own tables."""
    for program in ("iptables", "ip6tables"):
        host.run(f"{program}-restore", stdin=host.run(f"{program}-save").stdout)
    tables = [line for line in host.run("nft", "list tables").stdout.splitlines() if "fairlead" in line]
    script = "".join(f"delete {table}\n{host.run('nft', f'list {table}').stdout}" for table in tables)
    host.run("nft", "-f", "-", stdin=script)


@scenario("spread-affinity", "a client keeps its endpoint when one is added, and when the address moves")
def spread_affinity(lab):
    owner, second, latecomer = lab.nodes
    addresses = start(lab, backends=[owner, second], sessionAffinity="ClientIP")

    def add_clients(numbers):
        sources = [lab.client.add_address("eth0", LAN, number) for number in numbers]
        return [(addresses[family], source[family]) for source in sources for family in FAMILIES]

    def sessions(clients):
        return {source: set(backends_of(lab.client, address, 3, source=source)) for address, source in clients}

    early = add_clients(range(110, 130))
    first = sessions(early)
    expected = {frozenset([node.name]) for node in (owner, second)}
    lab.expect(
        "each client has one endpoint, and both are used", differs(set(map(frozenset, first.values())), expected)
    )

    add_backend(latecomer)
    lab.expect_endpoints("the third endpoint is ready", lab.nodes)
    time.sleep(SETTLING_SECONDS)
    late = sessions(add_clients(range(130, 150)))
    lab.expect("new clients reach it", differs({latecomer.name} in late.values(), True))
    lab.expect("the earlier clients stay", differs(sessions(early), first))
    for node in lab.nodes:
        node.agent.stop()
        node.agent.start()
        lab.wait_until_programmed("public")
    lab.expect("they stay after restarts of the agents", differs(sessions(early), first))
    reload_saved_rules(owner.host)
    time.sleep(SETTLING_SECONDS)
    lab.expect("they stay when a saved ruleset is loaded", differs(sessions(early), first))
    lab.cluster.cli("move", "service/public", "--to", latecomer.name)
    time.sleep(SETTLING_SECONDS)
    lab.expect("they stay when the address moves", differs(sessions(early), first))


@contextlib.contextmanager
def dropping(host, family, hook, matches):
    rules = "".join(f"{match} drop\n" for match in matches)
    chain = f"chain test {{\ntype filter hook {hook} priority 0;\n{rules}}}"
    host.run("nft", "-f", "-", stdin=f"table {family} test {{\n{chain}\n}}\n")
    yield
    host.run("nft", f"delete table {family} test")


@scenario("spread-blocked", "where the network or a firewall drops passed packets, the owner serves alone")
def spread_blocked(lab):
    owner, second, third = lab.nodes
    addresses = start(lab)
    replies = [f'iifname "{third.name}" {ip} saddr {addresses[family]}' for family, ip in ((4, "ip"), (6, "ip6"))]
    passed_packets = ["ct state untracked meta l4proto tcp"]
    for name, fault, serving, cause in [
        ("all ports", (lab.lan, "bridge", "prerouting", source_check_rules(lab.nodes)), [owner], "client's source"),
        (
            "the owner's port",
            (lab.lan, "bridge", "prerouting", source_check_rules([owner])),
            [owner],
            "client's source",
        ),
        ("replies", (lab.lan, "bridge", "prerouting", replies), [owner, second], "node3: the node's replies"),
        ("the owner's firewall", (owner.host, "inet", "output", passed_packets), [owner], "denies outgoing"),
    ]:
        with dropping(*fault):
            expect_spread(lab, f"with a check of {name}", addresses, serving)
            lab.expect_output(f"why names the check of {name}", ["SourceAddressChecked", cause], "why", "public")
            lab.expect_no_failures(f"no client fails with a check of {name}", *lab.start_loads(lab.client, addresses))
        expect_spread(lab, f"after the check of {name}", addresses, lab.nodes)

    third.host.configure(f"link set eth0 mtu {NARROW_MTU}")
    expect_spread(lab, "beside a node with a smaller MTU", addresses, [owner, second])
    lab.expect_output("why names the MTU", ["LargePacketsLost", "node3"], "why", "public")
    third.host.configure(f"link set eth0 mtu {USUAL_MTU}")
    expect_spread(lab, "with equal MTUs", addresses, lab.nodes)

    remote = routing.add_remote_client(lab)
    with dropping(lab.lan, "bridge", "input", [f'iifname "{third.name}"']):
        lab.use_server_of(owner)
        expect_spread(lab, "for a client behind a gateway that one node has lost", addresses, [owner, second], remote)
        expect_spread(lab, "for a client in that node's subnet", addresses, lab.nodes)
        lab.expect_output("why names the gateway", ["GatewayLost", "node3"], "why", "public")

    second.agent.kill()
    second.host.shell("nft delete table ip fairlead-outlier; nft delete table ip6 fairlead-outlier")
    expect_spread(lab, "beside a node without the rules", addresses, [owner, third])
    lab.expect_output("why names that node", ["NodeNotTakingPart", "node2"], "why", "public")
    second.agent.start()

    lab.cluster.cli("annotate", "service", "public", "fairlead.io/path-probes=false")
    expect_spread(lab, "without probes", addresses, [owner])
    lab.expect_output("why names the probes", ["ProbesOff"], "why", "public")
    patch = ["patch", "service", "public", "-p", json.dumps({"spec": {"externalTrafficPolicy": "Cluster"}})]
    lab.expect_output("another policy gets a warning", ["no effect without externalTrafficPolicy"], *patch)


@scenario("spread-denied", "bans, source ranges and policies hold on all nodes")
def spread_denied(lab):
    addresses = start(lab)
    stranger = lab.add_host("stranger", 101)

    def admitted(hop_limit=64):
        """Returns how many of the stranger's connections are accepted."""
        connections = []
        for address in list(addresses.values()) * (SAMPLE // 2):
            connection = stranger.socket(family_of(address), socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            connection.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, hop_limit)
            connection.connect_ex((address, SERVICE_PORT))
            connections.append(connection)
        time.sleep(1.5)
        established = [it for it in connections if not catching(lambda it=it: it.getpeername() and [])]
        for connection in connections:
            connection.close()
        return len(established)

    def expect_denied(name):
        lab.eventually(f"{name} keeps the stranger out", lambda: differs(admitted(), 0))
        expect_spread(lab, f"with {name}", addresses, lab.nodes)

    lab.expect("at first, the stranger gets in", differs(admitted(), SAMPLE))
    owner = lab.nodes[0].host
    bans = [("iptables", stranger.ip[4]), ("ip6tables", stranger.ip[6])]
    for program, address in bans:
        owner.run(program, "-I", "INPUT", "-s", address, "-j", "DROP")
    expect_denied("a ban on the owner")
    as_if_returned = 145
    lab.expect("the hop limit of a returned packet does not get around it", differs(admitted(as_if_returned), 0))
    for program, address in bans:
        owner.run(program, "-D", "INPUT", "-s", address, "-j", "DROP")

    denying = lab.nodes[2].host
    denying.run("iptables", "-I", "INPUT", "-p", "udp", "--dport", SERVICE_PORT, "-j", "DROP")

    def udp_problems():
        answers = [catching(lambda: [ask(lab.client, addresses[4], socket.SOCK_DGRAM)[0]]) for _ in range(SAMPLE // 3)]
        return differs({answer[0] for answer in answers} & names(lab.nodes), names(lab.nodes[:2]))

    lab.eventually("a node that denies UDP costs only its own share", udp_problems)
    denying.run("iptables", "-D", "INPUT", "-p", "udp", "--dport", SERVICE_PORT, "-j", "DROP")

    def set_ranges(ranges):
        lab.cluster.cli("patch", "service", "public", "-p", json.dumps({"spec": {"loadBalancerSourceRanges": ranges}}))

    only_client = [f"{lab.client.ip[4]}/32", f"{lab.client.ip[6]}/128"]
    set_ranges(only_client)
    expect_denied("a source range without the nodes")
    set_ranges(None)
    lab.eventually("the stranger gets in again", lambda: differs(admitted(), SAMPLE))

    lab.require("the mode", lambda: differs(lab.cluster.cli("policy", "mode", "enforce").returncode, 0))
    rule = {"from": [{"ipBlock": {"cidr": cidr}} for cidr in only_client]}
    lab.cluster.apply([policy_manifest("default/allow", "web", ingress=[rule])], "--wait=programmed")
    expect_denied("a policy")
