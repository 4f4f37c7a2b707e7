"""Connections that an endpoint refuses, and clients that wait for an endpoint."""

import contextlib
import errno
import json
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from deploy.harness.case import differs
from deploy.harness.load import Sampler
from deploy.harness.network import FAMILIES, Host, Subnet, family_of
from deploy.harness.objects import SERVICE_PORT, workloads_directory, write_workload
from deploy.test.failover.lab import BACKEND_PORT, SUITE, Lab, names

GUESTS = Subnet("172.17.0.0/24", "fd17::/64")
# The place of tcpi_total_retrans in struct tcp_info.
RETRANSMISSIONS_OFFSET = 100
# Longer than the agent needs to hand an annotation to the kernel.
ANNOTATION_SECONDS = 2
WAIT_SECONDS = 8
CONNECT_SECONDS = 40
# Enough for each path that they are never all waiting for a retry.
OTHER_CLIENTS = 4
# A source port that the kernel does not choose by itself.
FIXED_PORT = 999
# With this pause between them, clients stay below a Linux host's rate of ICMP errors.
RARE_CLIENT_SECONDS = 3


def scenario(name, summary, modes=("nftables", "iptables", "ipvs")):
    """The retries need nftables in every mode, so IPVS mode runs on a kernel that has both."""
    fields = {"modes": modes, "vm_script": "qemu.sh", "vm_flags": ("-r", "bookworm")}
    return SUITE.register(name, summary, lambda function, case: function(Lab(case)), **fields)


@dataclass(frozen=True)
class Outcome:
    """A backend's name or an error, and the SYNs that the client has sent. Those measure time on any machine."""

    result: str
    syns: int
    path: str


def connect(host, address, port=SERVICE_PORT, source_port=0):
    with host.socket(family_of(address), socket.SOCK_STREAM) as connection:
        connection.settimeout(CONNECT_SECONDS)
        # Closing then sends a reset, which frees the source port at once.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        connection.bind(("", source_port))
        code = connection.connect_ex((address, port))
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, RETRANSMISSIONS_OFFSET + 4)
        syns = 1 + struct.unpack_from("I", info, RETRANSMISSIONS_OFFSET)[0]
        path = f"{host.name} to {address} port {port}"
        if code:
            return Outcome(errno.errorcode[code], syns, path)
        connection.sendall(b"request\n")
        return Outcome(connection.recv(512).decode().partition(" ")[0], syns, path)


def connect_all(paths, count=1):
    """Makes `count` connections on each path, all at the same time."""
    with ThreadPoolExecutor(len(paths) * count) as pool:
        return list(pool.map(lambda path: connect(*path), paths * count))


def results(outcomes):
    return {outcome.result for outcome in outcomes}


def with_more_syns_than(limit, outcomes):
    return [str(outcome) for outcome in outcomes if outcome.syns > limit]


def add_container(node):
    """Returns a host behind a bridge of `node` with NAT, as Docker makes it."""
    container = Host.create("container")
    node.host.configure("link add docker0 up type bridge")
    node.host.connect("veth0", container, "eth0", bridge="docker0")
    gateways = node.host.add_address("docker0", GUESTS, 1)
    container.add_address("eth0", GUESTS, 2)
    container.route("add", None, gateways)
    for program, family in (("iptables", 4), ("ip6tables", 6)):
        node.host.shell(f"{program} -t nat -A POSTROUTING -s {GUESTS.cidr[family]} ! -o docker0 -j MASQUERADE")
    return container


def start(lab, **spec):
    """Starts the Service `public` at the first node. Returns a path of each kind of client, in both families."""
    node = lab.nodes[0]
    container = add_container(node)
    lab.start()
    addresses = lab.create_load_balancer_on(node, **spec)
    service = lab.get("public")["spec"]
    paths = [(host, address) for host in (node.host, container) for address in service["clusterIPs"]]
    paths += [(lab.client, addresses[family]) for family in FAMILIES]
    paths += [(lab.client, node.ip[family], service["ports"][0]["nodePort"]) for family in FAMILIES]
    for path in paths:
        lab.require(f"a connection from {path[0].name} to {path[1]}", lambda path=path: lab.reach_problems(*path))
    return paths


def start_backend(lab, node):
    node.backend.start()
    lab.require(f"the backend on {node.name}", lambda: lab.reach_problems(node.host, node.ip[4], BACKEND_PORT))


@contextlib.contextmanager
def without_ejection(lab):
    """Stops the first node's agent. Without servers, nothing takes its addresses away either."""
    processes = [*(node.server for node in lab.nodes), *(node.agent for node in reversed(lab.nodes))]
    for process in processes:
        process.freeze()
    yield
    for process in processes:
        process.resume()


def annotate(lab, annotation):
    lab.cluster.cli("annotate", "--overwrite", "service", "public", annotation)
    lab.wait_until_programmed("public")
    time.sleep(ANNOTATION_SECONDS)


def top(lab):
    report = json.loads(lab.case.report("top", "--once", "--window=60s").stdout)
    return next(row for row in report["ports"] if row["service"] == "public")


@scenario("retry", "a refused connection reaches another endpoint, and counts as a retry")
def retry(lab):
    paths = start(lab)
    node, _, victim = lab.nodes
    victim.backend.kill()
    outcomes = connect_all(paths, 10)
    lab.expect("every client is served", sorted(results(outcomes) - names(lab.others(victim))))
    lab.eventually("top counts retries", lambda: ["it shows none"] * (top(lab)["retried"] == 0))
    lab.expect("top counts no failure", differs((top(lab)["refused"], top(lab)["unanswered"]), (0, 0)))
    lab.expect_output("why names the endpoint", ["retried", f"{victim.ip[4]}:{BACKEND_PORT} refused"], "why", "public")
    for metric in ("fairlead_service_connection_retries_total", "fairlead_endpoint_connection_retries_total"):
        lab.expect(f"{metric} counts them", ["it is 0"] * (lab.metric(node, metric) == 0))
    lab.expect(
        "the metrics count no failure", differs(lab.metric(node, "fairlead_service_connection_failures_total"), 0)
    )

    for survivor in lab.others(victim):
        survivor.backend.kill()
    first = connect_all(paths)
    lab.expect("if all endpoints refuse, so does the Service", differs(results(first), {"ECONNREFUSED"}))
    lab.expect("that takes at most one SYN of the client's timer", with_more_syns_than(3, first))
    lab.expect("later clients are refused at once", with_more_syns_than(2, connect_all(paths, 3)))
    lab.eventually("top counts those as failures", lambda: ["it shows none"] * (top(lab)["refused"] == 0))


@scenario("retry-without-agent", "the kernel retries by itself, at local and remote endpoints")
def retry_without_agent(lab):
    paths = start(lab)
    node, _, remote = lab.nodes
    is_exact = lab.case.mode == "nftables"
    # The agent stays stopped throughout, because it would eject the first victim.
    with without_ejection(lab), contextlib.ExitStack() as other_clients:
        if not is_exact:
            # A retry can meet the same endpoint again. A frontend stays patient only while it accepts others.
            for host, address, *port in paths * OTHER_CLIENTS:
                other_clients.callback(Sampler(host, address, *(port or [SERVICE_PORT])).stop)
        for victim in (remote, node):
            victim.backend.kill()
            outcomes = connect_all(paths, 8)
            unserved = [outcome for outcome in outcomes if outcome.result not in names(lab.others(victim))]
            # Older kernels send only six SYNs in the time, so one client in 729 draws the victim with all of them.
            is_bad_luck = not is_exact and len(unserved) <= 2 and results(unserved) == {"EAGAIN"}
            lab.expect(f"without {victim.name}, the others serve", [] if is_bad_luck else [*map(str, unserved)])
            lab.expect("some were retried", ["none"] * all(outcome.syns == 1 for outcome in outcomes))
            if is_exact:
                lab.expect("the first retry avoids the endpoint", with_more_syns_than(2, outcomes))
            start_backend(lab, victim)


@scenario("retry-last-copy", "retries reach the one endpoint of three that still accepts", ["nftables"])
def retry_last_copy(lab):
    paths = start(lab)
    node, survivor, remote = lab.nodes
    with without_ejection(lab):
        remote.backend.kill()
        cluster_ip = paths[0][1]
        outcomes = [connect(node.host, cluster_ip, source_port=FIXED_PORT) for _ in range(40)]
        lab.expect("a client that reuses its port is served", sorted(results(outcomes) - names([node, survivor])))
        lab.expect("each of its connections needs at most one retry", with_more_syns_than(2, outcomes))

        node.backend.kill()
        outcomes = connect_all(paths, 8)
    lab.expect("the last endpoint serves", differs(results(outcomes), {survivor.name}))
    lab.expect("no endpoint is tried twice", with_more_syns_than(3, outcomes))


@scenario("retry-icmp", "an ICMP error of the only endpoint still reaches rare clients", ["nftables"])
def retry_icmp(lab):
    node, _, only = lab.nodes
    write_workload(only.host, "only", BACKEND_PORT)
    cluster_ip = start(lab, selector={"app": "only"})[0][1]
    only.host.shell(f"iptables -I INPUT -p tcp --dport {BACKEND_PORT} -j REJECT")
    outcomes = []
    for _ in range(8):
        outcomes.append(connect(node.host, cluster_ip))
        time.sleep(RARE_CLIENT_SECONDS)
    lab.expect("each is refused", differs(results(outcomes), {"ECONNREFUSED"}))
    lab.expect("the endpoint's rate limit swallows no error", with_more_syns_than(2, outcomes))


@scenario("retry-features", "a retry avoids the refusing endpoint despite weights, hashing and affinity", ["nftables"])
def retry_features(lab):
    node, light, heavy = lab.nodes
    write_workload(heavy.host, "web", BACKEND_PORT, annotations={"fairlead.io/weight": "20"})
    lab.start()
    lab.keep_backends(light, heavy)
    services = {
        "weights": {},
        "maglev": {"annotations": {"fairlead.io/scheduler": "mh"}},
        "first-choice": {"sessionAffinity": "ClientIP", "type": "NodePort"},
        "affinity": {"sessionAffinity": "ClientIP"},
    }
    addresses = {name: lab.create_service(name, **spec)["spec"]["clusterIPs"] for name, spec in services.items()}
    lab.wait_until_programmed("affinity")
    with without_ejection(lab):
        for victim, survivor in ((heavy, light), (light, heavy)):
            victim.backend.kill()
            for name, cluster_ips in addresses.items():
                outcomes = connect_all([(node.host, address) for address in cluster_ips], 4)
                lab.expect(f"{name}: {survivor.name} serves", differs(results(outcomes), {survivor.name}))
                # The endpoint that a client was given at random cannot be computed again, so one more may refuse.
                limit = 3 if name == "affinity" else 2
                lab.expect(f"{name}: the retry avoids {victim.name}", with_more_syns_than(limit, outcomes))
            start_backend(lab, victim)


@scenario("retry-limits", "a retry goes only where a first attempt could", ["nftables", "iptables"])
def retry_limits(lab):
    node, backup, _ = lab.nodes
    for each in lab.nodes:
        write_workload(each.host, "db", BACKEND_PORT)
    paths = start(lab, selector={"app": "db"}, annotations={"fairlead.io/active-endpoints": "one"})
    (primary,) = (each for each in lab.nodes if each.name in lab.ready_endpoints("public"))
    primary.backend.kill()
    lab.expect("no retry reaches a second writer", differs(results(connect_all(paths, 2)), {"ECONNREFUSED"}))
    start_backend(lab, primary)

    annotate(lab, "fairlead.io/active-endpoints=all")
    (workloads_directory(node.host) / "db.json").unlink()
    lab.require("the endpoints", lambda: differs(lab.ready_endpoints("public"), names(lab.others(node))))
    lab.wait_until_programmed("public")
    cluster_ip = lab.get("public")["spec"]["clusterIP"]
    ban = f"INPUT -p tcp --sport {FIXED_PORT} -j REJECT --reject-with tcp-reset"
    for each in lab.others(node):
        each.host.shell(f"iptables -I {ban}")
    # Through these connections, the node sees that the endpoints work.
    load = lab.start_load(node.host, cluster_ip)
    lab.expect_backends("both backends get connections", load, lab.others(node))
    rejected = connect(node.host, cluster_ip, source_port=FIXED_PORT)
    lab.expect("a client that every firewall rejects is refused", differs(rejected.result, "ECONNREFUSED"))
    lab.expect("it does not wait for long", with_more_syns_than(4, [rejected]))
    lab.expect_no_failures("the other clients are served", load)

    annotate(lab, "fairlead.io/connection-retries=false")
    with without_ejection(lab):
        backup.backend.kill()
        outcomes = connect_all(paths, 15)
    lab.expect("the annotation lets refusals through", ["none"] * ("ECONNREFUSED" not in results(outcomes)))
    lab.expect("and nothing is retried", with_more_syns_than(1, outcomes))


@scenario("wait-for-endpoint", "clients wait while the only copy restarts")
def wait_for_endpoint(lab):
    only = lab.nodes[2]
    write_workload(only.host, "only", BACKEND_PORT)
    paths = start(lab, selector={"app": "only"}, annotations={"fairlead.io/wait-for-endpoint": f"{WAIT_SECONDS}s"})

    def select(app):
        lab.cluster.cli("patch", "service", "public", "-p", json.dumps({"spec": {"selector": {"app": app}}}))
        lab.wait_until_programmed("public")

    outages = {
        "its program": (only.backend.kill, only.backend.start),
        "an endpoint": (lambda: select("none"), lambda: select("only")),
    }
    for name, (stop, resume) in outages.items():
        stop()
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(connect_all, paths)
            time.sleep(3)
            resume()
        lab.expect(f"clients wait for {name}", differs(results(waiting.result()), {only.name}))

    only.backend.kill()
    lab.expect("the wait ends", differs(results(connect_all(paths)), {"ECONNREFUSED"}))
    lab.expect("later clients are refused at once", with_more_syns_than(2, connect_all(paths)))
    start_backend(lab, only)
    lab.expect("the Service recovers", differs(results(connect_all(paths)), {only.name}))

    select("none")
    time.sleep(WAIT_SECONDS + ANNOTATION_SECONDS)
    outcomes = connect_all(paths)
    lab.expect("a Service that stays without endpoints refuses", differs(results(outcomes), {"ECONNREFUSED"}))
    # While the last endpoint drains, IPVS refuses a node's own IPv6 clients only on their second attempt.
    syns = 2 if lab.case.mode == "ipvs" else 1
    lab.expect("even its first client does not wait", with_more_syns_than(syns, outcomes))
    lab.nodes[0].agent.restart()
    time.sleep(ANNOTATION_SECONDS)
    lab.expect("a restart of the agent starts no new wait", with_more_syns_than(syns, connect_all(paths)))
