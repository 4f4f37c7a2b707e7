"""Endpoints whose host, process or agent goes away."""

import signal
import time

from deploy.harness.case import differs
from deploy.harness.load import Connection
from deploy.harness.objects import SERVICE_PORT
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, WELL_WITHIN_GRACE_SECONDS, names, scenario

EJECTED = "fairlead_agent_ejected_endpoints"
SHORT_GRACE_SECONDS = 8
SHORT_LEASE = ["--renew-seconds=1", f"--grace-seconds={SHORT_GRACE_SECONDS}"]


def expect_not_ready(lab, name, node):
    lab.eventually(name, lambda: ["it is ready"] * (lab.cluster.condition(node, "Ready") == "True"))


@scenario("leader-link-down", "the link of the leader's host goes down under load", NOT_IN_IPVS, leads=True)
@scenario("link-down", "a backend host's link goes down under load, and returns", leads=False)
def link_down(lab, leads):
    lab.start()
    first, second, victim = lab.nodes
    lab.move_leader(victim if leads else second)
    loads = [
        lab.start_load(first.host, lab.web.cluster_ip[4]),
        lab.start_load(second.host, lab.web.cluster_ip[6]),
        lab.start_load(lab.client, first.ip[4], lab.web.node_port),
    ]
    lab.expect_backends("all backends get connections", loads[0], lab.nodes)

    cut = lab.cut(victim)
    lab.eventually(
        "the host leaves DNS long before its grace period is over",
        lambda: differs(lab.in_dns(first), names([first, second])),
        WELL_WITHIN_GRACE_SECONDS,
    )
    expect_not_ready(lab, "its Node is not ready", victim)
    lab.expect_no_failures("no connection fails", *loads, in_flight_until=cut)

    lab.reconnect(victim)
    lab.eventually("the host returns to DNS", lambda: differs(lab.in_dns(first), names(lab.nodes)))
    for node in (first, victim):
        load = lab.start_load(node.host, lab.web.cluster_ip[4])
        lab.expect_backends(f"{node.name} uses all backends again", load, lab.nodes)
        load.stop()

    held = Connection(first.host, lab.web.cluster_ip[4], SERVICE_PORT, victim.name)
    lab.cut(victim)
    lab.expect_endpoints("a second outage is noticed too", [first, second], WELL_WITHIN_GRACE_SECONDS)
    lab.reconnect(victim)
    lab.expect("an established connection survives a short outage", held.problems())


@scenario("process-killed", "a backend is killed and restarted")
def process_killed(lab):
    lab.start()
    node, other, victim = lab.nodes
    plain = lab.create_service("plain", {"fairlead.io/outlier-ejection": "false"})["spec"]["clusterIP"]
    lab.wait_until_programmed("plain")
    before = lab.versions("web")
    load, plain_load = lab.start_load(node.host, lab.web.cluster_ip[4]), lab.start_load(node.host, plain)

    victim.backend.kill()
    lab.expect_backends("connections avoid the dead backend", load, [node, other])
    endpoint = f"{victim.ip[4]}:{BACKEND_PORT}"
    lab.eventually("a metric shows the ejection", lambda: ["it is 0"] * (lab.metric(node, EJECTED) == 0))
    lab.expect_output("why shows the ejection", ["ejected", endpoint, node.name], "why", "web")
    lab.expect_output("describe shows the ejection", ["ejected", endpoint], "describe", "service", "web")
    lab.expect_output("an event shows the ejection", ["EndpointEjected", endpoint], "events")
    lab.eventually(
        "the kernel has the desired rules",
        lambda: (
            (diff := lab.cluster.cli("dataplane", "diff", check=False)).returncode and diff.output.splitlines() or []
        ),
    )
    errors = {attempt.error for attempt in plain_load.next(60)}
    lab.expect("the annotation turns ejection off", differs(errors, {None, "ECONNREFUSED"}))
    plain_load.stop()

    victim.backend.start()
    lab.expect_backends("the restarted backend is readmitted", load, lab.nodes)
    lab.expect_output("an event shows the readmission", ["EndpointReadmitted", endpoint], "events")
    lab.eventually("the metric returns to 0", lambda: differs(lab.metric(node, EJECTED), 0))
    lab.expect("ejection is not drift", differs(lab.metric(node, "fairlead_agent_drift_total"), 0))
    lab.expect("ejection changes nothing cluster-wide", differs(lab.versions("web"), before))


@scenario("two-backends-die", "two of three backends are killed")
def two_backends_die(lab):
    lab.start()
    node, survivor, other = lab.nodes
    loads = lab.start_loads(node.host, lab.web.cluster_ip)
    for dead in (node, other):
        dead.backend.kill()
    for load in loads:
        lab.expect_backends(f"{load.name} reaches only the living backend", load, [survivor])
    for dead in (node, other):
        dead.backend.start()
    for load in loads:
        lab.expect_backends(f"{load.name} reaches all backends again", load, lab.nodes)


@scenario("rolling-restart", "two backends are restarted in turn")
def rolling_restart(lab):
    lab.start()
    node, first, second = lab.nodes
    lab.keep_backends(first, second)
    loads = lab.start_loads(node.host, lab.web.cluster_ip)
    first.backend.kill()
    for load in loads:
        lab.expect_backends(f"{load.name} avoids the first backend", load, [second])
    # By now the ejected backend is probed so rarely that waiting for the next probe would fail the test.
    time.sleep(7)
    first.backend.start()
    lab.require("the first backend", lambda: lab.reach_problems(first.host, first.ip[4], BACKEND_PORT))
    second.backend.kill()
    # A retry can reach the first backend only once the agent has readmitted it.
    since = time.monotonic() + (8 if lab.case.in_vm else 3)
    time.sleep(since - time.monotonic())
    for load in loads:
        load.next(30)
        reached = {attempt.backend or attempt.error for attempt in load.attempts(since)}
        lab.expect(f"{load.name} returns to the first backend", differs(reached, {first.name}))


@scenario("rack-dies", "four of nine hosts die together, and their names are adjacent", NOT_IN_IPVS, nodes=9)
def rack_dies(lab):
    lab.start()
    rack = lab.nodes[4:8]
    survivors = [node for node in lab.nodes if node not in rack]
    lab.lan.configure(*(f"link set {node.name} down" for node in rack))
    # Without traffic there is no ejection, so host monitoring alone must find them.
    lab.expect_endpoints("all their endpoints go long before the grace period is over", survivors, 15)
    for node in rack:
        lab.reconnect(node)
    lab.expect_endpoints("they return with the hosts", lab.nodes)


@scenario("server-cut-off", "the only server of two nodes is cut off for three grace periods", NOT_IN_IPVS, nodes=2)
def server_cut_off(lab):
    control = lab.add_host("control", 10)
    lab.start(agent_flags=SHORT_LEASE, server_hosts=[control])
    held = [
        Connection(node.host, address, SERVICE_PORT, backend.name)
        for node in lab.nodes
        for backend in lab.nodes
        for address in lab.web.cluster_ip.values()
    ]
    loads = lab.start_loads(lab.nodes[0].host, lab.web.cluster_ip)
    before = lab.versions("web")
    lab.lan.configure("link set control nomaster")
    time.sleep(3 * SHORT_GRACE_SECONDS)
    lab.reconnect(control)
    for node in lab.nodes:
        lab.eventually(f"{node.name} is ready", lambda n=node: differs(lab.cluster.condition(n, "Ready"), "True"))
    lab.wait_until_programmed("web")
    lab.expect("no endpoint was removed", differs(lab.versions("web"), before))
    lab.expect("established connections survive", [line for connection in held for line in connection.problems()])
    lab.expect_no_failures("no connection fails", *loads)


@scenario("ejection-without-servers", "a backend host's link goes down while no server runs")
def ejection_without_servers(lab):
    lab.start()
    node, other, victim = lab.nodes
    loads = [lab.start_load(node.host, address) for address in lab.web.cluster_ip.values()]
    for member in lab.nodes:
        member.server.kill()
    cut = lab.cut(victim)
    lab.expect_no_failures("no connection fails", *loads, in_flight_until=cut)
    load = lab.start_load(node.host, lab.web.cluster_ip[4])
    lab.reconnect(victim)
    lab.expect_backends("the backend is readmitted", load, [node, other, victim])


def stop_agent_and_expect_endpoints(lab, victim):
    """Stops the agent, and requires that its backend stays in service well beyond the grace period."""
    node = lab.others(victim)[0]
    held = Connection(node.host, lab.web.cluster_ip[4], SERVICE_PORT, victim.name)
    load = lab.start_load(node.host, lab.web.cluster_ip[4])
    before = lab.versions("web")
    victim.agent.stop()
    expect_not_ready(lab, "the Node is not ready", victim)
    time.sleep(SHORT_GRACE_SECONDS)
    lab.expect("its endpoints stay", differs(lab.versions("web"), before))
    lab.expect("an established connection stays", held.problems())
    lab.expect_backends("its backend gets new connections", load, lab.nodes)
    lab.expect_no_failures("no connection fails", load)


@scenario("agent-stopped", "only the agent stops; later its backend does", excluded=NOT_IN_IPVS)
def agent_stopped(lab):
    lab.start(agent_flags=SHORT_LEASE)
    victim = lab.nodes[2]
    stop_agent_and_expect_endpoints(lab, victim)
    victim.backend.kill()
    lab.expect_endpoints("the endpoint goes when it accepts no connection", lab.others(victim))
    victim.backend.start()
    victim.agent.start()
    lab.expect_endpoints("the endpoint returns with the agent", lab.nodes)


@scenario("keep-endpoints", "an agent stays stopped for longer than --keep-endpoints", excluded=NOT_IN_IPVS)
def keep_endpoints(lab):
    seconds = 45
    lab.start([f"--keep-endpoints={seconds}s"], SHORT_LEASE)
    victim = lab.nodes[2]
    stop_agent_and_expect_endpoints(lab, victim)
    lab.expect_endpoints("the endpoint goes in the end", lab.others(victim), seconds + lab.case.patience)


@scenario("lease-only", "--node-failure-detection lease", excluded=NOT_IN_IPVS)
def lease_only(lab):
    grace = 25
    lab.start(["--node-failure-detection=lease"], ["--renew-seconds=1", f"--grace-seconds={grace}"])
    leader, stopped, victim = lab.nodes
    lab.move_leader(leader)
    before = lab.versions("web")
    lab.cut(victim)
    time.sleep(5)
    lab.expect("a dead host's endpoint stays during the grace period", differs(lab.versions("web"), before))
    lab.expect_endpoints("it goes afterwards", lab.others(victim), grace + lab.case.patience)
    lab.reconnect(victim)
    lab.expect_endpoints("it returns with the host", lab.nodes)
    stopped.agent.stop()
    lab.expect_endpoints("a stopped agent's endpoint goes too", lab.others(stopped), grace + lab.case.patience)


@scenario("shutdown", "the owner of an address shuts down in order")
def shutdown(lab):
    lab.start()
    lab.create_pool()
    address = lab.create_load_balancer()[4]
    victim = lab.owner(address)
    node = lab.others(victim)[0]
    held = Connection(node.host, lab.web.cluster_ip[4], SERVICE_PORT, victim.name)
    loads = [lab.start_load(node.host, lab.web.cluster_ip[4]), lab.start_load(lab.client, address)]

    victim.agent.send_signal(signal.SIGUSR1)
    lab.expect("the agent exits", differs(victim.agent.wait(60), 0))
    # The host still responds and the backend still accepts, so nothing but the agent's notice explains these.
    lab.expect_endpoints("its endpoint is drained", lab.others(victim), WELL_WITHIN_GRACE_SECONDS)
    lab.expect_moved("its address has moved", address, victim)
    lab.expect("an established connection can finish", held.problems())
    for load in loads:
        lab.expect_backends(f"{load.name} avoids the host", load, lab.others(victim))
    victim.server.stop()
    victim.backend.kill()
    lab.expect_no_failures("no connection fails", *loads, in_flight_until=lab.cut(victim))
