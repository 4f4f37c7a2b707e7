"""`check` and `why` report what real packets show, whatever the cause."""

import contextlib

from deploy.harness.case import catching, differs
from deploy.harness.network import FAMILIES
from deploy.harness.objects import SERVICE_PORT
from deploy.test.failover.lab import NOT_IN_IPVS, scenario
from deploy.test.hosts.diagnosis import describe, findings

CONDITION = "ServicePathAvailable"
SEES_NO_DROPPED_REPLIES = {"ipvs": "in IPVS mode, a node does not notice the replies that it drops"}


@contextlib.contextmanager
def dropping(host, families, table, rule):
    """Drops the packets that an iptables rule matches, for the duration of the body."""
    programs = [{4: "iptables", 6: "ip6tables"}[family] for family in families]
    for program in programs:
        host.run(program, "-t", table, "-I", *rule.split(), "-j", "DROP")
    yield
    for program in programs:
        host.run(program, "-t", table, "-D", *rule.split(), "-j", "DROP")


def expect_condition(lab, name, node, kind, status):
    lab.eventually(f"{name}: {kind} is {status}", lambda: differs(lab.cluster.condition(node, kind), status))


def expect_healthy(lab, name, node):
    expect_condition(lab, name, node, CONDITION, "True")
    lab.case.expect_exit(f"{name}: check exits 0", 0, "check")
    lab.case.expect_exit(f"{name}: why exits 0", 0, "why", "web")


def expect_finding(lab, name, words, present=True):
    """Requires that `check` has, or does not have, a warning or failure with all of `words`."""

    def problems():
        result = lab.case.report("check")
        reported = findings(result, "warn") + findings(result, "wrong")
        texts = [" ".join([finding["text"], *finding["details"]]).lower() for finding in reported]
        found = any(all(word in text for word in words) for text in texts)
        return [] if found == present and findings(result) else describe(result)

    lab.eventually(name, problems)


@scenario("blocked-cluster-ip", "an unknown firewall rule drops a node's own connections", inbound=False)
@scenario("blocked-node-port", "an unknown firewall rule drops connections to a node", inbound=True)
def unknown_firewall(lab, inbound):
    lab.start()
    other, _, node = lab.nodes
    expect_healthy(lab, "at first", node)
    for family in FAMILIES[: 1 if lab.case.short else None]:
        cluster_ip, name = lab.web.cluster_ip[family], f"with IPv{family} blocked"
        if inbound:
            rule, path = (
                f"PREROUTING -p tcp --dport {lab.web.node_port}",
                (lab.client, node.ip[family], lab.web.node_port),
            )
        else:
            rule, path = f"OUTPUT -d {cluster_ip}", (node.host, cluster_ip, SERVICE_PORT)
        with dropping(node.host, [family], "mangle", rule):
            failed = catching(lambda path=path: lab.reach_problems(*path))
            lab.expect(f"{name}: connections fail", [] if failed else ["one succeeded"])
            lab.case.expect_exit(f"{name}: why exits 1", 1, "why", "web")
            lab.case.expect_exit(f"{name}: check exits 1", 1, "check")
            expect_condition(lab, name, node, CONDITION, "False")
            expect_condition(lab, f"{name}, on another node", other, CONDITION, "True")
        expect_healthy(lab, f"with IPv{family} open again", node)


@scenario("blocked-replies", "a node drops the replies that it should forward", excluded=SEES_NO_DROPPED_REPLIES)
def blocked_replies(lab):
    lab.start()
    node = lab.nodes[2]
    # Without a successor, nothing but `check` tests the address.
    lab.select(node)
    lab.create_pool("--node-selector=edge=true")
    lab.start_load(lab.client, lab.create_load_balancer()[4])
    expect_healthy(lab, "at first", node)
    with dropping(node.host, [4], "mangle", f"FORWARD -d {lab.client.ip[4]}"):
        lab.expect_output("why mentions a banned client", ["has just dropped replies"], "why", "public")
        expect_healthy(lab, "with a banned client", node)
        # The real probes have just passed, and are not repeated for 30 s.
        with dropping(node.host, [4], "mangle", "FORWARD -m conntrack --ctdir REPLY"):
            lab.eventually("check exits 1", lambda: differs(lab.case.report("check").returncode, 1), seconds=20)
    expect_healthy(lab, "without the rules", node)


@scenario("blocked-icmp", "a node drops echo requests", excluded=NOT_IN_IPVS)
def blocked_icmp(lab):
    lab.start()
    node = lab.nodes[2]
    addresses = lab.create_load_balancer_on(node)
    loads, before = lab.start_loads(lab.client, addresses), lab.placement()
    with (
        dropping(node.host, [4], "filter", "INPUT -p icmp --icmp-type echo-request"),
        dropping(node.host, [6], "filter", "INPUT -p icmpv6 --icmpv6-type echo-request"),
    ):
        expect_finding(lab, "check reports it", ["echo", node.name])
    expect_finding(lab, "check stops reporting it", ["echo", node.name], present=False)
    lab.expect("nothing moves", differs(lab.placement(), before))
    lab.expect_no_failures("no connection fails", *loads)


@scenario("no-endpoints", "a Service has no ready endpoint", excluded=NOT_IN_IPVS)
def no_endpoints(lab):
    lab.start()
    lab.create_service("orphan", selector={"app": "none"})
    expect_finding(lab, "check reports it", ["orphan", "endpoint"])
    lab.case.expect_exit("why exits 1", 1, "why", "orphan")
    lab.cluster.cli("delete", "service", "orphan")
    expect_finding(lab, "check stops reporting it", ["orphan"], present=False)
