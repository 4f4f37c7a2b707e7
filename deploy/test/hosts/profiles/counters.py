"""Known numbers of connections, and what `top`, `why` and the agents' metrics make of them."""

import ipaddress
import json
import operator
import re
import socket
import time
from collections import Counter
from dataclasses import replace

from deploy.harness.case import differs
from deploy.harness.cluster import AGENT_METRICS_PORT
from deploy.harness.network import FAMILIES, with_port
from deploy.harness.objects import DEFAULT_NAMESPACE, write_workload
from deploy.harness.rest import request
from deploy.test.hosts import diagnosis
from deploy.test.hosts.case import REMOTE_PORT, only
from deploy.test.hosts.catalog import PROFILES, profile
from deploy.test.hosts.engines import Docker, labels, publish
from deploy.test.hosts.traffic import ANSWER_SECONDS, listen, send

CLOSED_PORT, DROPPED_PORT, CLOSING_PORT, FAR_PORT = 8082, 8083, 8084, 8085
METRICS_FLAG = f"--listen-metrics=0.0.0.0:{AGENT_METRICS_PORT}"
TABLE = "fairlead-outlier"
MAX_KEYS = 16384
# Longer than an attempt takes to count as unanswered.
QUIET_SECONDS = 3


def top(case, *arguments):
    return json.loads(case.report("top", *arguments, "--once", "--window=1m").stdout)


def figures(entries, *key):
    """Returns {key: (connections, refused, unanswered)} for the entries of `top` that had connections."""
    found = {}
    for entry in entries:
        if any(counts := (entry["connections"], entry["refused"], entry["unanswered"])):
            found[operator.itemgetter(*key)(entry)] = counts
    return found


def totals(case, service):
    """Returns the series of a Service in n1's metrics, as {port or "port reason": value}."""
    with case.n1.entered():
        text = request(with_port(case.n1.ip[4], AGENT_METRICS_PORT), "/metrics")
    name = "fairlead_service_connection(?:s|_failures)_total"
    series = rf'^{name}{{namespace="default",service="{service}",port="(.*?)"(?:,reason="(\w+)")?}} (\d+)$'
    found = Counter()
    for port, reason, value in re.findall(series, text, re.MULTILINE):
        found[f"{port} {reason}".strip()] = int(value)
    return found


def tcp(paths):
    return [flow for flow in paths if flow.protocol == "TCP"]


def expect_added(case, name, service, paths, added):
    """Sends one request on each path, and requires that n1's metrics grow by exactly `added`."""
    time.sleep(QUIET_SECONDS)
    before = totals(case, service)
    outcomes = send(paths)
    case.expect(f"{name}: traffic", [f"{flow}: {got}" for flow, got in outcomes.items() if not flow.accepts(got)])
    time.sleep(QUIET_SECONDS)
    case.eventually(name, lambda: differs(dict(totals(case, service) - before), added))
    case.expect(f"{name}: no total decreases", list(before - totals(case, service)))


def unanswered(paths):
    return [replace(flow, servers=frozenset()) for flow in paths]


def wait_until_counting(case, *services):
    """Waits until both nodes count in both families, and n1 knows n2 and every NodePort."""

    def problems():
        missing = []
        for node in (case.n1, case.n2):
            for family, keyword in ((4, "ip"), (6, "ip6")):
                listed = node.run("nft", "list", "table", keyword, TABLE, check=False).stdout
                wanted = [case.n2.ip[family], *(str(service.node_port) for service in services)]
                missing += [f"{node.name} lacks {text}" for text in wanted if text not in listed]
        return missing

    case.eventually("the counters are installed", problems)


@profile("counters", "good, refused and dropped connections are counted exactly")
def counters(case):
    case.build()
    case.start(case.ordinary_flows(), METRICS_FLAG)
    case.add_backend(case.n1, "good", REMOTE_PORT)
    case.add_backend(case.n2, "good", REMOTE_PORT)
    write_workload(case.n2, "closed", CLOSED_PORT)
    case.add_backend(case.n2, "dropped", DROPPED_PORT)
    for program in ("iptables", "ip6tables"):
        for protocol in ("tcp", "udp"):
            case.n2.run(program, "-I", "INPUT", "-p", protocol, "--dport", DROPPED_PORT, "-j", "DROP")
    for node in (case.n1, case.n2):
        node.set_sysctls({"ipv4/icmp_ratelimit": 0, "ipv6/icmp/ratelimit": 0})
    services = good, closed, dropped, _ = case.cluster.create_services("good", "closed", "dropped", "empty")
    for service, count in ((good, 4), (closed, 2), (dropped, 2)):
        case.eventually("the endpoints", lambda s=service, n=count: differs(len(case.cluster.endpoints(s)), n))
    # The clients of these requests would give up before the retries end.
    case.cluster.cli("annotate", "service", "closed", "fairlead.io/connection-retries=false")
    case.cluster.program_a_change()
    wait_until_counting(case, *services)

    count_exactly(case, *services)
    drop_forwarded_replies(case)
    if not case.short:
        survive_repairs(case, good)
        survive_an_erased_mark(case, good)
        reuse_ports(case)
        fill_the_set(case, good)
    name_a_silent_node(case)
    case.cluster.api(f"{DEFAULT_NAMESPACE}/services/good", method="DELETE")
    case.eventually("the series of a deleted Service go away", lambda: list(totals(case, "good")))


def count_exactly(case, good, closed, dropped, empty):
    def from_every_client(service):
        """Has 6 TCP connections and 6 UDP flows, which all pass n1."""
        from_others = [flow for host in (case.lan, case.n2) for flow in case.to_node_port(host, case.n1, service)]
        return case.to_cluster_ip(case.n1, service) + from_others

    for command in (("check",), ("connectivity", "test"), *(("why", s.name) for s in (good, closed, dropped, empty))):
        case.report(*command)
    time.sleep(QUIET_SECONDS)
    case.expect("probes do not count", [json.dumps(port) for port in top(case)["ports"]])

    # This also resolves the neighbours, so that no later packet waits for that.
    send(from_every_client(good) * 10)
    send(unanswered(from_every_client(closed) * 3 + from_every_client(dropped) * 2 + from_every_client(empty)))
    expected = {
        ("good", "TCP"): (60, 0, 0),
        ("good", "UDP"): (60, 0, 0),
        ("closed", "TCP"): (18, 18, 0),
        ("closed", "UDP"): (18, 18, 0),
        ("dropped", "TCP"): (12, 0, 12),
        # Many UDP applications never answer.
        ("dropped", "UDP"): (12, 0, 0),
        ("empty", "TCP"): (6, 6, 0),
        ("empty", "UDP"): (6, 6, 0),
    }
    case.eventually(
        "top has every connection", lambda: differs(figures(top(case)["ports"], "service", "protocol"), expected)
    )
    case.expect("the failing Services come first", differs(top(case)["ports"][0]["service"], "closed"))

    details = top(case, "service", "good")
    callers = {("node", "n1"): (40, 0, 0), ("node", "n2"): (40, 0, 0), ("outside", ""): (40, 0, 0)}
    case.expect("top service names the callers", differs(figures(details["callers"], "kind", "node"), callers))
    pods = {entry["pod"] for entry in details["endpoints"] if entry["connections"]}
    case.expect("top service names the endpoints", differs(pods, {"good-n1", "good-n2"}))
    case.expect("they add up", differs(sum(entry["connections"] for entry in details["endpoints"]), 120))
    addresses = {with_port(case.n2.ip[family], DROPPED_PORT): (6, 0, 6) for family in FAMILIES}
    by_endpoint = [entry for entry in top(case, "service", "dropped")["endpoints"] if entry["protocol"] == "TCP"]
    case.expect("failures are counted by endpoint", differs(figures(by_endpoint, "address"), addresses))

    metrics = {"80": 12, "80 unanswered": 12, "80/UDP": 12}
    case.expect("the metrics agree", differs(dict(+totals(case, "dropped")), metrics))
    texts = [finding["text"] for finding in diagnosis.findings(case.report("why", "closed"), "warn")]
    failing = "real clients are failing: in the last minute, 36 of 36 connections were refused"
    case.expect("why says that clients fail", [] if failing in texts else texts or ["no warning"])


def drop_forwarded_replies(case):
    case.add_backend(case.n2, "far", FAR_PORT)
    (service,) = case.cluster.create_services("far")
    case.eventually("the endpoints", lambda: differs(len(case.cluster.endpoints(service)), 2))
    case.cluster.program_a_change()
    chain = "chain replies { type filter hook forward priority 0; ct direction reply drop; }"
    case.n1.run("nft", f"table inet firewall {{ {chain}; }}")
    send(unanswered(tcp(case.to_node_port(case.lan, case.n1, service))))
    expected = {"80": 2, "80 unanswered": 2}
    case.eventually("a reply that is not forwarded is no answer", lambda: differs(+totals(case, "far"), expected))
    case.n1.run("nft", "delete table inet firewall")


def survive_repairs(case, service):
    paths = tcp(case.to_cluster_ip(case.n1, service))
    saved = "".join(case.n1.run("nft", "list", "table", keyword, TABLE).stdout for keyword in ("ip", "ip6"))
    expect_added(case, "counting goes on", service.name, paths, {"80": 2})
    before = totals(case, service.name)
    case.n1.run("nft", "-f", "-", stdin=f"delete table ip {TABLE}\ndelete table ip6 {TABLE}\n{saved}")
    time.sleep(QUIET_SECONDS)
    case.expect("loading a saved ruleset counts nothing again", differs(totals(case, service.name), before))
    expect_added(case, "counting goes on after that", service.name, paths, {"80": 2})

    before = totals(case, service.name)
    for keyword in ("ip", "ip6"):
        case.n1.run("nft", "delete", "table", keyword, TABLE)
    wait_until_counting(case, service)
    case.expect("a repair leaves the totals as they were", differs(totals(case, service.name), before))
    expect_added(case, "counting goes on after a repair", service.name, paths * 40, {"80": 80})

    case.agents[case.n1].restart()
    wait_until_counting(case, service)
    restarted = totals(case, service.name)
    case.expect("after a restart, the series start at zero", differs((len(restarted), restarted.total()), (6, 0)))
    expect_added(case, "counting goes on after a restart", service.name, paths, {"80": 2})


def survive_an_erased_mark(case, service):
    """Hosts with several uplinks often have `CONNMARK --save-mark`, which overwrites the whole conntrack mark."""
    chain = "chain out { type filter hook postrouting priority 200; ct mark set meta mark; }"
    case.n1.run("nft", f"table inet uplinks {{ {chain}; }}")
    paths = tcp(case.to_cluster_ip(case.n1, service)) * 10
    expect_added(case, "an erased mark makes no connection look unanswered", service.name, paths, {"80": 20})
    case.n1.run("nft", "delete table inet uplinks")


def reuse_ports(case):
    """A backend that closes first keeps each port in TIME_WAIT, and masquerading soon chooses one of those again."""
    listener = listen(case.n2, CLOSING_PORT)
    write_workload(case.n2, "closing", CLOSING_PORT)
    (service,) = case.cluster.create_services("closing", families=(4,))
    case.eventually("the endpoint", lambda: differs(len(case.cluster.endpoints(service)), 1))
    case.cluster.program_a_change()
    count = 100 if case.in_vm else 4000
    for _ in range(count):
        with case.lan.socket(4, socket.SOCK_STREAM) as client:
            client.settimeout(ANSWER_SECONDS)
            client.connect((case.n1.ip[4], service.node_port))
            listener.accept()[0].close()
            client.recv(1)
    time.sleep(QUIET_SECONDS)
    found = +totals(case, "closing")
    case.expect(
        "a port in TIME_WAIT is no failure", [] if list(found) == ["80"] and found["80"] >= count else [str(found)]
    )


def fill_the_set(case, service):
    listed = json.loads(case.n1.run("nft", "-j", "list", "set", "ip", TABLE, "tcp-attempts").stdout)
    room = MAX_KEYS - len(listed["nftables"][1]["set"].get("elem", []))
    first = ipaddress.ip_address("10.200.0.0")
    keys = ", ".join(f"{first + index} . 10.201.0.1 . 1 . 10.202.0.1 . 1" for index in range(room))
    case.n1.run("nft", "-f", "-", stdin=f"add element ip {TABLE} tcp-attempts {{ {keys} }}\n")
    paths = only(4, tcp(case.to_node_port(case.lan, case.n1, service))) * 20
    expect_added(case, "a full set affects no connection, and invents no failure", service.name, paths, {})
    case.eventually("top names the node", lambda: differs([n["node"] for n in top(case)["uncountedNodes"]], ["n1"]))
    case.n1.run("nft", "flush", "set", "ip", TABLE, "tcp-attempts")


def name_a_silent_node(case):
    case.agents[case.n2].freeze()
    output = case.cluster.cli("top", "--once").stdout
    case.agents[case.n2].resume()
    warning = "connections through n2 are missing: the agent did not answer"
    case.expect("top names a node that does not answer", [] if warning in output else output.splitlines())


@profile("counters-docker", "containers as callers and as endpoints in `top`")
def counters_with_docker(case):
    case.build(forwarding=False)
    engine = Docker()
    web = engine.run_server("web", *labels("web"), *publish(8080))
    neighbour = engine.run("neighbour")
    case.start(case.ordinary_flows(forwards=()), *engine.agent_flags, METRICS_FLAG)
    case.add_backend(case.n2, "remote", REMOTE_PORT)
    services = published, remote, empty = case.cluster.create_services("web", "remote", "empty")
    for service in (published, remote):
        case.eventually("the endpoints", lambda s=service: [] if case.cluster.endpoints(s) else ["there are none"])
    case.cluster.program_a_change()
    wait_until_counting(case, *services)
    case.eventually(
        "Docker's network is inside",
        lambda: [] if "172.17.0.0/16" in case.n1.run("nft", "list", "set", "ip", TABLE, "inside").stdout else ["no"],
    )

    for service in services:
        paths = only(4, tcp(case.to_cluster_ip(web, service) * 3 + case.to_cluster_ip(neighbour, service) * 2))
        send(unanswered(paths) if service is empty else paths)
    time.sleep(QUIET_SECONDS)
    for service in services:
        failed = int(service is empty)
        callers = {("pod", "web-n1"): (3, 3 * failed, 0), ("container", ""): (2, 2 * failed, 0)}
        found = figures(top(case, "service", service.name)["callers"], "kind", "pod")
        case.expect(f"the callers of {service.name}", differs(found, callers))
    found = figures(top(case, "service", "web")["endpoints"], "address", "pod")
    expected = {(with_port(case.n1.ip[4], 8080), "web-n1"): (5, 0, 0)}
    case.expect("a container counts as its published port", differs(found, expected))


# The user-mode kernel that provides IPVS has no nftables, and so no counters. Debian's own kernel has both.
for _name in ("counters", "counters-docker"):
    PROFILES[_name] = replace(PROFILES[_name], vm_script="qemu.sh")
