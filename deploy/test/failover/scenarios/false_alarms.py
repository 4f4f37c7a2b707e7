"""Conditions that must neither remove a healthy endpoint nor move an address."""

import contextlib
import os
import signal
import time

from deploy.harness.case import differs
from deploy.harness.process import Process
from deploy.harness.system import Failure
from deploy.test.failover.delay_line import add_delay_line
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, scenario

SECONDS = 40


@contextlib.contextmanager
def expect_no_alarm(lab):
    """Runs the body under load, and requires that no connection fails and that no stored object changes."""
    lab.start()
    lab.create_pool()
    addresses = lab.create_load_balancer()
    loads = [lab.start_load(lab.client, addresses[4]), lab.start_load(lab.nodes[0].host, lab.web.cluster_ip[6])]
    before = lab.versions("web", "public")
    yield addresses
    lab.expect_no_failures("no connection fails", *loads)
    lab.eventually(
        "no endpoint was removed and no address moved", lambda: differs(lab.versions("web", "public"), before)
    )


@scenario("busy-cpus", "eight busy processes for each CPU", excluded=NOT_IN_IPVS)
def busy_cpus(lab):
    with expect_no_alarm(lab):
        spinners = [Process("spinner", "sh", "-c", "while :; do :; done") for _ in range(8 * os.cpu_count())]
        for spinner in spinners:
            spinner.start()
        time.sleep(SECONDS)
        for spinner in spinners:
            spinner.kill()


@scenario("stalled-daemons", "each host's agent and server freeze for seconds", excluded=NOT_IN_IPVS)
def stalled_daemons(lab):
    with expect_no_alarm(lab):
        for node in lab.nodes:
            for number in (signal.SIGSTOP, signal.SIGCONT):
                node.agent.send_signal(number)
                node.server.send_signal(number)
                time.sleep(4)


@scenario("packet-loss", "the switch drops 2 % of all packets", excluded=NOT_IN_IPVS)
def packet_loss(lab):
    with expect_no_alarm(lab):
        for host in (lab.client, *(node.host for node in lab.nodes)):
            chain = f'type filter hook ingress device "{host.name}" priority 0; numgen random mod 100 < 2 counter drop;'
            lab.lan.run("nft", f"table netdev loss {{ chain {host.name} {{ {chain} }}; }}")
        time.sleep(SECONDS)
        if "packets 0 " in lab.lan.run("nft", "list table netdev loss").stdout:
            raise Failure("the switch dropped nothing on one of its ports")


@scenario("long-round-trip", "the round trip to the owner jumps to 200 ms", excluded=NOT_IN_IPVS)
def long_round_trip(lab):
    bridges = {node: add_delay_line(lab, node, 100) for node in lab.nodes}
    with expect_no_alarm(lab) as addresses:
        # The other two servers stay close. Without their quorum, nothing could be removed anyway.
        distant = lab.owner(addresses[4])
        near = lab.others(distant)[0]
        lab.move_leader(near)
        lab.use_server_of(near)
        lab.lan.configure(f"link set {distant.name} master {bridges[distant]}")
        time.sleep(SECONDS)
        started = time.monotonic()
        lab.reach_problems(near.host, distant.ip[4], BACKEND_PORT)
        if time.monotonic() - started < 0.4:
            raise Failure("a connection and a request took less than two round trips of 200 ms")


@scenario("slow-backend", "a backend takes seconds to accept and answer")
def slow_backend(lab):
    with expect_no_alarm(lab):
        backend = lab.nodes[2].backend
        for _ in range(4):
            backend.send_signal(signal.SIGSTOP)
            time.sleep(4)
            backend.resume()
            time.sleep(1)


@scenario("elections", "the leader is killed again and again", excluded=NOT_IN_IPVS)
def elections(lab):
    with expect_no_alarm(lab):
        for _ in range(6):
            lab.require("a leader", lambda: [] if lab.leader() else ["none"])
            leader = lab.leader()
            leader.server.kill()
            lab.require("another leader", lambda: [] if lab.leader() else ["none"])
            time.sleep(2)
            leader.server.start()
            lab.cluster.wait_until_ready()
