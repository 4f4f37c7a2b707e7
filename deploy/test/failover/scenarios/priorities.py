"""Backup endpoints, preferred nodes and cordons, in every data plane."""

from deploy.harness.case import differs
from deploy.harness.objects import write_workload
from deploy.test.dns.queries import dig
from deploy.test.failover.lab import BACKEND_PORT, HEADLESS_NAME, NOT_IN_IPVS, names, scenario
from deploy.test.failover.scenarios.handoff import cut_among, expect_reset, hold, start


def set_priority(node, priority):
    write_workload(node.host, "web", BACKEND_PORT, annotations={"fairlead.io/priority": str(priority)})


def cordon(lab, node, is_cordoned):
    patch = '{"spec": {"unschedulable": true}}' if is_cordoned else '{"spec": {"unschedulable": null}}'
    lab.cluster.cli("patch", "node", node.name, "-p", patch)


@scenario("backup-endpoints", "only the highest ready tier, or one endpoint, gets connections")
def backup_endpoints(lab):
    first, second, third = lab.nodes
    start(lab)
    addresses = lab.create_load_balancer_on(third, annotations={"fairlead.io/close-on-unready": "true"})
    load = lab.start_load(lab.client, addresses[4])

    def expect_active(name, *nodes):
        lab.expect_backends(name, load, nodes)
        server = lab.cluster.servers[-1].host
        lab.eventually(f"{name}: the headless name follows", lambda: differs(lab.in_dns(server), names(nodes)))

    set_priority(first, 1)
    expect_active("the highest tier gets everything", first)
    lab.expect_output("why names it", ["web-node1 is active, with 2 on standby"], "why", "public")
    lab.cut(first)
    expect_active("the backups replace a dead host", second, third)
    held = hold(lab, addresses)
    lab.reconnect(first)
    expect_active("the highest tier takes over again", first)
    expect_reset(lab, "close-on-unready resets the former tier", held)
    cut_among(held)

    lab.cluster.cli("annotate", "service", "public", "headless", "fairlead.io/active-endpoints=one")
    cordon(lab, first, True)
    expect_active("a cordon hands over to one endpoint", second)
    cordon(lab, first, False)
    lab.expect_endpoints("the end of the cordon ends the drain", [first])
    lab.wait_until_programmed("public")
    expect_active("the single endpoint stays active", second)


@scenario("preferred-nodes", "an address follows the order of nodes, and returns only on request")
def preferred_nodes(lab):
    start(lab)
    last, second, first = lab.nodes
    lab.create_pool("--single-owner")
    addresses = lab.create_load_balancer(annotations={"fairlead.io/preferred-nodes": f"{first.name},{second.name}"})

    def expect_owner(name, node):
        lab.eventually(name, lambda: differs(list(lab.announcers().values()), [{node.name}] * len(addresses)))
        lab.expect_one_responder(name, addresses)
        listed = [entry["nodes"] for entry in lab.get("public")["status"]["loadBalancer"]["ingress"]]
        lab.expect(f"{name}: the status lists the owner", differs(listed, [[node.name]] * len(addresses)))

    expect_owner("the first node gets the address", first)
    lab.cut(first)
    expect_owner("the second takes over", second)
    lab.expect_endpoints("the first counts as dead", [second, last])
    lab.expect_output("a dead node is refused", ["cannot take"], "move", "service/public", "--to", first.name)
    lab.reconnect(first)
    lab.expect_endpoints("the first is back", lab.nodes)
    expect_owner("the address stays", second)

    held = hold(lab, addresses)
    lab.expect_output("move names the new owner", [f"on node {first.name}"], "move", "service/public")
    expect_owner("it returns on request", first)
    lab.cluster.cli("move", "service/public", "--to", last.name)
    expect_owner("it goes to any node on request", last)
    lab.expect("no connection is cut", cut_among(held))


@scenario(
    "replica-names",
    "each replica has its node's name, or one that it declares",
    excluded=NOT_IN_IPVS,
)
def replica_names(lab):
    first, second, _ = lab.nodes
    write_workload(second.host, "web", BACKEND_PORT, hostname="two", subdomain="headless")
    lab.start()

    def ask(name, *kind):
        return dig(first.host, "169.254.74.53", name, *kind).data

    for label, expected in (("node1", first), ("10-0-0-11", first), ("node2", second), ("two", second)):
        lab.expect(f"{label} resolves", differs(ask(f"{label}.{HEADLESS_NAME}"), [expected.ip[4]]))
    targets = {record.split()[-1].partition(".")[0] for record in ask(HEADLESS_NAME, "SRV")}
    lab.expect("only a hostname changes the SRV records", differs(targets, {"10-0-0-11", "two", "10-0-0-13"}))
    cordon(lab, first, True)
    lab.expect("the name ends with the endpoint", differs(ask(f"node1.{HEADLESS_NAME}"), []))
