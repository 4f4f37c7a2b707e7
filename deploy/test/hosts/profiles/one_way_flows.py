"""UDP flows that get no reply, as those of syslog and statsd, while the rules change."""

import json
import socket
import time

from deploy.harness.objects import SERVICE_PORT, write_workload
from deploy.test.hosts.case import LAN
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.profiles.links import balance, create_pool
from deploy.test.hosts.traffic import listen

SINK_PORT = 8125
NOT_CHECKED_AGAIN = dict.fromkeys(("iptables", "ipvs"), "only nftables mode checks the source of a flow again")


def connected(host, port):
    sender = host.socket(4, socket.SOCK_DGRAM)
    sender.connect((LAN[200][4], port))
    return sender


def send_twice(sender):
    """Returns whether a datagram was refused. The error for one datagram is reported with the next."""
    try:
        for _ in range(2):
            sender.send(b"x")
            time.sleep(0.05)
    except OSError:
        return True
    return False


@profile("one-way-udp", "UDP flows without replies that outlast a change", NOT_CHECKED_AGAIN)
def one_way(case):
    case.build()
    case.start(case.ordinary_flows())
    sink = listen(case.n2, SINK_PORT, "UDP")
    sink.setblocking(False)

    def arrives(sender):
        send_twice(sender)
        received = []
        try:
            while True:
                received.append(sink.recv(16))
        except BlockingIOError:
            return bool(received)

    write_workload(case.n2, "sink", SINK_PORT)
    older = [connected(host, SERVICE_PORT + 1) for host in (case.n1, case.inner)]
    for sender in older:
        send_twice(sender)
    create_pool(case, case.n1, [LAN[200]])
    balance(case, "sink", "sink")
    # Until the rules were there, a missing neighbour could cause errors too.
    time.sleep(4)
    for sender in older:
        send_twice(sender)
    case.eventually("older flows to another port are refused", lambda: [str(s) for s in older if not send_twice(s)])

    count_tags = f"type filter hook input priority 200; udp dport {SINK_PORT} meta priority != none counter;"
    case.n2.shell(f"nft 'add table ip tags {{ chain input {{ {count_tags} }}; }}'")
    node_port = json.loads(case.cluster.cli("get", "service", "sink", "-o", "json").stdout)["spec"]["ports"][0]
    local = case.lan.socket(4, socket.SOCK_DGRAM)
    local.connect((case.n2.ip[4], node_port["nodePort"]))
    case.eventually("a flow arrives at the endpoint's own node", lambda: [] if arrives(local) else ["it does not"])
    counted = case.n2.shell("nft list table ip tags; nft delete table ip tags").stdout
    case.expect("its pool tag is cleared", [] if "packets 0 " in counted else [counted])

    client = connected(case.lan, SERVICE_PORT)
    case.eventually("the flow arrives", lambda: [] if arrives(client) else ["it does not"])
    ranges = json.dumps({"spec": {"loadBalancerSourceRanges": ["198.51.100.0/24"]}})
    case.cluster.cli("patch", "service", "sink", "--type=merge", "-p", ranges)
    case.eventually("source ranges end it", lambda: ["it still arrives"] if arrives(client) else [])
