"""Policies hold against forged packets and changed rules, follow addresses, and show what they deny."""

import contextlib
import json
import re
import socket
import struct
from dataclasses import replace
from functools import partial

from deploy.harness.case import differs
from deploy.harness.downloads import released_prefix
from deploy.harness.objects import SERVICE_PORT, policy_manifest, save_workload, workloads_directory
from deploy.harness.sandbox import BINARY
from deploy.harness.suite import NO_NFTABLES, Download
from deploy.test.hosts.case import LAN, HostCase
from deploy.test.hosts.catalog import PROFILES, profile
from deploy.test.hosts.policy_cluster import (
    FOREIGN_NODE_PORT,
    Attempt,
    PolicyCluster,
    User,
    app,
    blocked,
    with_fixed_port,
)
from deploy.test.hosts.profiles.policy_bugs import expect_answers
from deploy.test.hosts.profiles.policy_operations import ONLY_JOB, lacks
from deploy.test.hosts.traffic import PROTOCOLS, Flow, client_socket, connect, flows, listen, send, serve

PREVIOUS_RELEASE = "0.4.0"
MAX_RANGES = 50_000
STRANGER = 9000


def forged(paths):
    return blocked([replace(flow, hop_limit=limit) for flow in paths for limit in range(144, 225, 8)])


@profile("policy-closed", "forged stamps, changed rules, moving addresses and misspelled labels", excluded=NO_NFTABLES)
def closed(case):
    cluster = PolicyCluster(case, None)
    cluster.cli("policy", "mode", "enforce")
    show_misspelled_label(cluster)
    cluster.set_policies(ONLY_JOB)
    cluster.expect("a node with rules takes forged marks off", forged(cluster.direct("log", "db")))
    keep_forgotten_flow(cluster)
    follow_addresses(cluster)
    close_declared_port_everywhere(cluster)
    refuse_too_many_ranges(cluster)
    undo_changed_rules(cluster)

    cluster.set_policies(policy_manifest("default/only-api", ingress=[{"from": [app("api", "two")]}]))
    case.agents[case.n2].stop()
    case.n2.run("nft", "delete table inet fairlead-policy")
    paths = [flow for source in ("job", "far") for name in ("db", "web") for flow in cluster.direct(source, name)]
    cluster.expect("no mark helps a node without an allowed client", forged(paths) + cluster.direct("api", "db"))
    cluster.finish()


def show_misspelled_label(cluster):
    case, misspelled = cluster.case, policy_manifest("default/typo", "db", ingress=[{"from": [app("jbo", "two")]}])
    case.expect("a write warns", lacks(cluster.set_policies(misspelled), "app=jbo"))
    addresses = dict(zip((4, 6), cluster.pods["db"].service["spec"]["clusterIPs"], strict=True))
    paths = flows("job -> db", cluster.pods["job"].client, addresses, SERVICE_PORT)
    cluster.expect("the client is locked out", paths)
    attempts = 3 * len(paths)  # Each flow is tried three times.

    def counted():
        ports = json.loads(case.report("top", "--once", "service", "to-db").stdout)["ports"]
        return differs([sum(port[name] for port in ports) for name in ("denied", "connections")], [attempts, 0])

    case.eventually("top counts each attempt once", counted)
    case.expect(
        "why says both", lacks(cluster.cli("why", "to-db").stdout, "app=jbo", f"denied {attempts} of {attempts}")
    )
    case.expect("the status warns", lacks(cluster.cli("policy", "status").stdout, "app=jbo"))


def keep_forgotten_flow(cluster):
    with connect(next(flow for flow in cluster.direct("job", "db") if flow.protocol == "UDP")) as client:
        for _ in range(2):
            client.send(b"request")
            cluster.case.expect("a flow outlasts the other node's conntrack", lacks(client.recv(512).decode(), "db"))
            cluster.case.n1.run("conntrack", "--delete", "--proto", "udp")


def follow_addresses(cluster):
    case, job, db = cluster.case, cluster.pods["job"].client, cluster.pods["db"]
    moving = LAN[90][4]
    case.n1.configure(f"address add {moving}/24 dev eth0")
    case.expect_traffic("a new address of the pod's host", flows("job -> db", job, {4: moving}, db.port, "db"))
    case.n2.configure(f"address add {moving}/24 dev eth0")
    case.n1.configure(f"address delete {moving}/24 dev eth0")
    from_moved = flows("job -> db", job, {4: db.addresses[4]}, db.port, "db", sources={4: moving})
    case.expect_traffic("it has moved to the client's", from_moved)
    case.n2.configure(f"address delete {moving}/24 dev eth0")

    case.n2.set_sysctls({"ipv6/conf/eth0/use_tempaddr": 2})
    case.n2.configure(f"address add {LAN[90][6]}/64 dev eth0 mngtmpaddr nodad")
    temporary = re.search(r"inet6 (\S+)/64 .*temporary", case.n2.run("ip", "-6", "address").stdout)[1]
    from_temporary = flows("job -> db", job, {6: db.addresses[6]}, db.port, "db", sources={6: temporary})
    case.expect_traffic("a privacy address", from_temporary)
    case.n2.configure(f"address delete {LAN[90][6]}/64 dev eth0 mngtmpaddr")
    case.n2.set_sysctls({"ipv6/conf/eth0/use_tempaddr": 0})


def close_declared_port_everywhere(cluster):
    case, node = cluster.case, cluster.case.n1
    serve(node, 8010, "everywhere")
    serve(node, 8011, "narrow", node.ip[4])
    serve(node, 8011, "unrelated", node.ip[6])
    ports = [{"port": port, "protocol": protocol} for port in (8010, 8011) for protocol in PROTOCOLS]
    save_workload(workloads_directory(node), "named", labels={"app": "db"}, address=node.ip[4], ports=ports)
    paths = flows("all", case.lan, node.ip, 8010) + flows("narrow", case.lan, {4: node.ip[4]}, 8011)
    paths += flows("unrelated", case.lan, {6: node.ip[6]}, 8011, "unrelated")
    case.expect_traffic("a port is closed at all addresses but another program's", paths)
    case.eventually("the status names that one", lambda: lacks(cluster.cli("policy", "status").stdout, "stays open"))
    (workloads_directory(node) / "named.json").unlink()


def refuse_too_many_ranges(cluster):
    holes = [f"100.64.{number >> 8}.{number & 255}/32" for number in range(MAX_RANGES)]
    policy = policy_manifest(
        "default/long", ingress=[{"from": [{"ipBlock": {"cidr": "100.0.0.0/8", "except": holes}}]}]
    )
    result = cluster.cli("create", "-f", "-", stdin=json.dumps(policy), check=False)
    cluster.case.expect("a list beyond the limit is refused", lacks(result.output, f"the limit is {MAX_RANGES}"))


def undo_changed_rules(cluster):
    case, from_outside = cluster.case, cluster.direct(cluster.case.lan, "db")
    chain = "inet fairlead-policy deny-ingress"
    handle = re.search(r"jump \S+ # handle (\d+)", case.n1.run("nft", "--handle", f"list chain {chain}").stdout)[1]
    case.n1.run("nft", f"replace rule {chain} handle {handle} accept")
    case.expect_traffic("a replaced rule is repaired", blocked(from_outside))
    saved = case.n1.run("nft", "list table inet fairlead-policy").stdout
    cluster.cli("policy", "mode", "off")
    case.n1.run("nft", "-f", "-", stdin=saved)
    case.expect_traffic("a saved ruleset does not bring policies back", from_outside)
    case.n1.shell("iptables-nft -t mangle -N FAIRLEAD-HANDOFF && iptables-nft -t mangle -A FAIRLEAD-HANDOFF -j ACCEPT")
    case.eventually(
        "nor unused iptables chains", lambda: re.findall(".*HANDOFF.*", case.n1.run("iptables-nft-save").stdout)
    )
    cluster.cli("policy", "mode", "enforce")


@profile("policy-flows", "inherited ports, flows older than their policy, and lost stamps", excluded=NO_NFTABLES)
def known_flows(case: HostCase) -> None:
    cluster = PolicyCluster(case, None)
    attempts = [a for a in cluster.working_attempts() if a.flow.protocol == "UDP" and a.way != FOREIGN_NODE_PORT]
    cluster.cli("policy", "mode", "enforce")
    inherit_udp_ports(cluster, attempts)
    inherit_reset_connection(cluster)
    keep_older_flows(cluster, attempts)
    name_lost_stamps(cluster)
    cluster.finish()


def inherit_udp_ports(cluster: PolicyCluster, attempts: list[Attempt]) -> None:
    units = [attempt for attempt in attempts if attempt.source in ("api", "job")]

    def as_stranger(paths: list[Flow]) -> list[Flow]:
        return [replace(flow, client=User(flow.client.host, STRANGER)) for flow in paths]

    paths = [with_fixed_port(attempt.flow) for attempt in units if attempt.destination in ("db", "web", "far")]
    cluster.expect("before any policy", paths)
    cluster.set_policies(policy_manifest("default/p", ingress=[{"from": [app("api", "two"), app("job", "two")]}]))
    cluster.expect("another user gets ports from before the policy", blocked(as_stranger(paths)))
    cluster.expect("the allowed users get them back", paths)
    cluster.expect("ingress denies the other user at those ports", blocked(as_stranger(paths)))

    cluster.set_policies(policy_manifest("two/p", egress=[]))
    paths = [with_fixed_port(attempt.flow) for attempt in units]
    cluster.expect("a user without an egress policy", as_stranger(paths))
    cluster.expect("egress denies the restricted users at its ports", blocked(paths))


def inherit_reset_connection(cluster: PolicyCluster) -> None:
    """After the server's reset, conntrack takes the next SYN with those ports for a part of the old connection."""
    case, port = cluster.case, 8012
    save_workload(workloads_directory(case.n1), "resets", labels={"app": "db"}, ports=[port])
    case.expect_exit("it becomes a pod", 0, "get", "pod/resets-n1")
    cluster.set_policies(ONLY_JOB)
    paths = flows("job -> resets", cluster.pods["job"].client, case.n1.ip, port)
    with listen(case.n1, port) as listener:
        for flow in (with_fixed_port(flow) for flow in paths if flow.protocol == "TCP"):
            with connect(flow) as client, listener.accept()[0] as server:
                server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                server.close()
                with contextlib.suppress(ConnectionResetError):
                    client.recv(1)
            with client_socket(replace(flow, client=cluster.pods["log"].client)) as heir:
                heir.settimeout(1.5)
                is_connected = heir.connect_ex((flow.address, port)) == 0
            case.expect(f"a denied user gets the port of {flow}", differs(is_connected, False))
    (workloads_directory(case.n1) / "resets.json").unlink()


def keep_older_flows(cluster: PolicyCluster, attempts: list[Attempt]) -> None:
    case, agent = cluster.case, cluster.case.agents[cluster.case.n2]
    cluster.set_policies()
    allowed = [a for a in attempts if (a.source, a.destination) == ("job", "db") and a.way in ("direct", "ClusterIP")]
    held = [connect(attempt.flow) for attempt in allowed]
    expect_answers(case, "before the policy", held)
    agent.stop()
    case.cluster.apply([ONLY_JOB])
    case.expect_traffic("only n1 knows the policy", blocked(cluster.direct("log", "db")))
    expect_answers(case, "allowed flows go on without a stamp", held)
    agent.start()
    case.cluster.program_a_change()
    expect_answers(case, "and with one", held)


def name_lost_stamps(cluster: PolicyCluster) -> None:
    case, paths = cluster.case, cluster.direct("job", "db")

    def senders() -> list[str]:
        send(paths, 0.5)
        return json.loads(case.report("policy", "status").stdout)["nodes"][0]["stampsLostFrom"]

    # A stamp is 168, and a probe 200. These are what 18 routers leave of a stamp, and what a network may write instead.
    for limit in (150, 64, 255):
        rules = f"ip ttl {{ 168, 200 }} ip ttl set {limit}; ip6 hoplimit {{ 168, 200 }} ip6 hoplimit set {limit};"
        hook = "type filter hook prerouting priority -400;"
        case.n1.run("nft", f'table inet path {{ chain routers {{ {hook} iif "lo" accept; {rules} }}; }}')
        case.eventually(f"the status names n2 at a hop limit of {limit}", lambda: differs(senders(), ["n2"]))
        why = cluster.cli("why", "to-db", check=False).stdout
        case.expect("why names the cause", lacks(why, "16 routers", "Next: fairlead policy status"))
        case.expect("and not the endpoints", re.findall(".*because of its endpoints", why))
        case.n1.run("nft", "delete table inet path")
        case.eventually("the next stamp ends that", lambda: differs(senders(), []))


@profile("policy-upgrade", "policies between agents of this release and the previous one", excluded=NO_NFTABLES)
def upgrade(case):
    cluster = PolicyCluster(case, None)
    attempts = [attempt for attempt in cluster.working_attempts() if attempt.way != "LoadBalancer"]
    cluster.cli("policy", "mode", "enforce")
    peers = [app("api", "two"), app("job", "two"), app("far")]
    cluster.set_policies(policy_manifest("default/some", ingress=[{"from": peers}]))

    def allows(attempt):
        return attempt.destination not in ("db", "web", "near", "far") or attempt.source in ("api", "job", "far")

    def status():
        return cluster.cli("policy", "status", check=False).stdout

    current = {agent: agent.command for agent in case.agents.values()}
    for agent, command in current.items():
        agent.command = [f"fairlead-{PREVIOUS_RELEASE}" if str(word) == str(BINARY) else word for word in command]
        agent.restart()
    case.eventually("the status names the older nodes", lambda: lacks(status(), "current rules: n1, n2"))
    case.cluster.program_a_change()
    for agent, command in current.items():
        agent.stop()
        agent.command = command
        agent.start()
        for _ in range(4):
            case.expect(f"while {agent.name} is upgraded", cluster.differences(attempts, allows))
    case.eventually("the status is clean", lambda: [line for line in status().splitlines() if "[warn]" in line])
    cluster.finish()


_previous = Download(f"Fairlead {PREVIOUS_RELEASE}", partial(released_prefix, PREVIOUS_RELEASE), is_pinned=False)
PROFILES["policy-upgrade"] = replace(PROFILES["policy-upgrade"], download=_previous)
