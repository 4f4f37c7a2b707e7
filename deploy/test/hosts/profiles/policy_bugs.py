"""Ten bugs that keep recurring in the engines that enforce NetworkPolicies."""

import contextlib
import json
import select
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

from deploy.harness.case import differs
from deploy.harness.objects import policy_manifest, save_workload, workloads_directory
from deploy.harness.suite import NO_NFTABLES
from deploy.test.hosts import node_dns
from deploy.test.hosts.case import DATABASE_PORT, INTERNET, SSH_PORT, only
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.engines import Docker, labels, publish
from deploy.test.hosts.policy_cluster import NAMESPACES, PolicyCluster, app, blocked
from deploy.test.hosts.traffic import connect, flows, send

DENY_ALL = [policy_manifest(f"{namespace}/deny", ingress=[], egress=[]) for namespace in NAMESPACES]
PROBE_HOP_LIMIT = 200


@profile("policy-bugs", "ten recurring bugs of policy engines", excluded=NO_NFTABLES)
def bugs(case):
    cluster = PolicyCluster(case, Docker, "--transport=vxlan")
    attempts = cluster.working_attempts()
    before = cluster.disturbances()
    paths = cluster.direct("job", "db") + cluster.direct("far", "web")
    held = [connect(flow) for flow in paths if flow.protocol == "TCP"]
    expect_answers(case, "before any policy", held)
    with in_use(case, "open TCP connections survive a policy that denies them", held):
        cluster.cli("policy", "mode", "enforce")
        deny_all_spares_the_essentials(cluster, attempts)
    cluster.expect_undisturbed(before)
    rules_only_add_up(cluster)
    host_client_passes_the_tunnel(cluster)
    restart_cuts_nothing(cluster)
    block_matches_by_the_node(cluster)
    link_local_address_is_no_way_in(cluster)
    new_pod_has_only_its_own_rights(cluster)
    published_port_stays_closed(cluster)
    cluster.finish()


def expect_answers(case, name, connections):
    for connection in connections:
        connection.sendall(b"again\n")
    case.expect(name, [str(connection) for connection in connections if not connection.recv(512)])


@contextlib.contextmanager
def in_use(case, name, connections):
    """Expects answers throughout the block."""
    is_done = threading.Event()

    def keep_talking():
        while not is_done.wait(3):
            expect_answers(case, name, connections)
        expect_answers(case, name, connections)

    with ThreadPoolExecutor() as executor:
        talking = executor.submit(keep_talking)
        try:
            yield
        finally:
            is_done.set()
        talking.result()


def deny_all_spares_the_essentials(cluster, attempts):
    case = cluster.case
    kube_dns = {"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}
    cluster.set_policies(*DENY_ALL, policy_manifest("default/dns", egress=[{"to": [kube_dns]}]))
    case.expect("nobody gets in by any way", cluster.differences(attempts, lambda _: False))
    case.expect("names still resolve", node_dns.problems(*(pod.client for pod in cluster.pods.values())))

    web = cluster.pods["web"].client
    for host in (web, case.n1):
        host.run("ip", "neighbour", "flush", "all")
    cluster.expect("a pod reaches its own Service", case.to_cluster_ip(web, cluster.network.services["web"]))

    for name, port in (("probed", 8002), ("ssh", SSH_PORT)):
        save_workload(workloads_directory(case.n1), name, ports=[port], readinessProbe={"tcpSocket": {"port": port}})
        case.expect_exit(f"{name} becomes a pod", 0, "get", f"pod/{name}-n1")
        cluster.cli("wait", f"pod/{name}-n1", "--for=condition=Ready")
    case.expect_unrelated("under deny-all, although a pod has the port of SSH")
    case.expect_exit("check passes", 0, "check")
    case.expect_exit("the connectivity test passes", 0, "connectivity", "test")
    ports = json.loads(case.report("top", "--once").stdout)["ports"]
    case.expect("a denial is no failure", [str(p) for p in ports if p["service"] == "to-db" and p["unanswered"]])
    for name in ("probed", "ssh"):
        (workloads_directory(case.n1) / f"{name}.json").unlink()

    cluster.set_policies(policy_manifest("default/deny", ingress=[]))
    node_port = cluster.pods["db"].service["spec"]["ports"][0]["nodePort"]
    for client in (cluster.pods["job"].client, cluster.pods["far"].client, case.lan):
        for node in (case.n1, case.n2):
            with client.socket(4, socket.SOCK_STREAM) as disguised:
                disguised.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, PROBE_HOP_LIMIT)
                disguised.settimeout(0.3)
                has_passed = disguised.connect_ex((node.ip[4], node_port)) == 0
            case.expect(f"{client.name} cannot pass for a probe at {node.name}", differs(has_passed, False))


def rules_only_add_up(cluster):
    case, outside = cluster.case, {"ipBlock": {"cidr": "203.0.113.192/26"}}
    with_exception = {"ipBlock": {"cidr": "203.0.113.0/24", "except": ["203.0.113.128/25"]}}
    paths = only(4, flows("outside -> db", case.lan, case.n1.ip, 8002, "db", sources=INTERNET))
    cluster.set_policies(policy_manifest("default/a", ingress=[{"from": [with_exception]}]))
    cluster.expect("an exception is not allowed", blocked(paths))
    cluster.set_policies(policy_manifest("default/a", ingress=[{"from": [with_exception]}, {"from": [outside]}]))
    cluster.expect("an exception denies nothing that another rule allows", paths)

    rules = [{"to": [outside], "ports": [{"port": 1}]}, {"to": [outside]}]
    cluster.set_policies(policy_manifest("default/a", egress=rules))
    paths = only(4, flows("web -> outside", cluster.pods["web"].client, INTERNET, DATABASE_PORT, "lan"))
    cluster.expect("a rule without ports opens all, beside one with ports", paths)


def host_client_passes_the_tunnel(cluster):
    cluster.set_policies(policy_manifest("default/a", ingress=[{"from": [app("job", "two")]}]))
    paths = cluster.direct("job", "web") + blocked(cluster.direct("log", "web"))
    cluster.expect("of two units with the tunnel's address, the allowed one passes", paths)


def restart_cuts_nothing(cluster):
    case, is_done, wrong = cluster.case, threading.Event(), []
    paths = [
        flow for name in ("db", "web") for flow in cluster.direct("job", name) + blocked(cluster.direct("log", name))
    ]

    def keep_trying():
        while not is_done.is_set():
            wrong.extend(f"{flow}: {got}" for flow, got in send(paths).items() if not flow.accepts(got))

    thread = threading.Thread(target=keep_trying, daemon=True)
    thread.start()
    for agent in case.agents.values():
        agent.restart()
    is_done.set()
    thread.join()
    case.expect("restarting the agents neither drops nor admits anything", wrong)


def block_matches_by_the_node(cluster):
    nodes = [f"{node.ip[4]}/32" for node in (cluster.case.n1, cluster.case.n2)]
    pairs = (("job", "web"), ("api", "web"), ("api", "cache"), ("store", "db"))
    paths = only(4, [flow for pair in pairs for flow in cluster.direct(*pair)])
    only_nodes = [{"ipBlock": {"cidr": cidr}} for cidr in nodes]
    cluster.set_policies(policy_manifest("default/a", ingress=[{"from": only_nodes}]))
    cluster.expect("a node's address admits the pods that have none of their own", paths)
    all_others = [{"ipBlock": {"cidr": "0.0.0.0/0", "except": nodes}}]
    cluster.set_policies(policy_manifest("default/a", ingress=[{"from": all_others}]))
    cluster.expect("as an exception it denies them", blocked(paths))


def link_local_address_is_no_way_in(cluster):
    def interface(name):
        return json.loads(cluster.pods[name].client.run("ip", "-j", "-6", "address", "show", "eth0").stdout)[0]

    def connects(client, server):
        address = next(entry["local"] for entry in interface(server)["addr_info"] if entry["scope"] == "link")
        with cluster.pods[client].client.socket(6, socket.SOCK_STREAM) as connection:
            connection.settimeout(0.5)
            return connection.connect_ex((address, 80, 0, interface(client)["ifindex"])) == 0

    for app_name, direction, expected in (
        ("other", "ingress", True),
        (None, "ingress", False),
        (None, "egress", False),
    ):
        cluster.set_policies(*(policy_manifest(f"{name}/a", app_name, **{direction: []}) for name in NAMESPACES))
        outcomes = [connects("near", "web"), connects("store", "cache")]
        cluster.case.expect(f"link-local, {direction} of {app_name or 'all'} denied", differs(outcomes, [expected] * 2))


def new_pod_has_only_its_own_rights(cluster):
    """The agent is frozen, so that the new containers have all the time that they could need."""
    case, agent = cluster.case, cluster.case.agents[cluster.case.n1]
    cluster.set_policies(
        policy_manifest("default/db", "db", ingress=[{"from": [app("near"), app("welcome")]}]),
        policy_manifest("default/heir", "heir", ingress=[{"from": [app("far")]}]),
    )
    cluster.expect("the former owner of the address is allowed", cluster.direct("near", "db"))
    old_flow = connect(next(flow for flow in cluster.direct("log", "near") if flow.protocol == "UDP"))
    expect_answers(case, "the former owner answers a UDP flow", [old_flow])
    agent.freeze()
    addresses = cluster.remove_container("near").addresses
    cluster.add_routed("heir", *labels("heir"), f"--ip={addresses[4]}", f"--ip6={addresses[6]}")
    cluster.add_routed("welcome", *labels("welcome"))
    cluster.add_routed("plain")
    denied = blocked(cluster.direct("heir", "db") + cluster.direct("job", "heir") + cluster.direct("web", "heir"))
    cluster.expect("a new pod is isolated from its first packet, and inherits nothing", denied)

    threading.Timer(0.5, agent.resume).start()
    waiting = [flow for flow in cluster.direct("welcome", "db") if flow.protocol == "TCP"]
    outcomes = send(waiting, case.patience).items()
    case.expect("a new, allowed client is delayed but not refused", [str(it) for _, it in outcomes if not it.server])
    case.expect_traffic("the reused address gets the new pod's rights", cluster.direct("far", "heir") + denied)
    with contextlib.suppress(PermissionError):
        old_flow.send(b"again\n")
    case.expect("the new owner does not get that flow", differs(select.select([old_flow], [], [], 0.5)[0], []))
    paths = cluster.direct("plain", "far") + cluster.direct("far", "plain") + blocked(cluster.direct("plain", "db"))
    case.expect_traffic("a container without labels is open, and has no pod's rights", paths)


def published_port_stays_closed(cluster):
    case, agent = cluster.case, cluster.case.agents[cluster.case.n1]
    cluster.set_policies(policy_manifest("default/cache", "cache", ingress=[{"from": [app("job", "two")]}]))
    paths = only(4, cluster.direct("job", "cache"))
    denied = cluster.direct("log", "cache") + cluster.direct(case.lan, "cache")
    port = cluster.remove_container("cache").outer_port
    case.expect_exit("its pod goes", 1, "get", "pod/cache-n1")
    agent.freeze()
    cluster.add_published("default", "cache", port)
    cluster.expect("a published port stays closed between two containers", blocked(denied))
    agent.resume()
    case.expect_traffic("the new container is reached by the allowed client", paths + blocked(denied))

    cluster.remove_container("cache")
    cluster.engine.run_server("cache", *publish(port))
    case.expect_traffic("a container without labels gets the port", only(4, denied))
