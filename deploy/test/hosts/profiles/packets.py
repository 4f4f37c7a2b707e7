"""Packets that conntrack considers invalid, and packet marks that belong to other programs."""

import socket
import struct

from deploy.harness.network import Subnet, family_of
from deploy.harness.objects import write_workload
from deploy.test.hosts.case import DATABASE_PORT, INNER, LAN, PRIVATE_PORT
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.traffic import ANSWER_SECONDS, connect, flows, listen

# wg-quick's default. It has the bits 0x4000 and 0x8000, which kube-proxy uses to masquerade and to drop.
WIREGUARD_MARK = 0xCA6C
RETURN_LINK = Subnet("192.168.60.0/24", "fd00:60::/64")
_TCP_REPAIR, _TCP_REPAIR_QUEUE, _TCP_QUEUE_SEQ = 19, 20, 21
_RECEIVE_QUEUE, _SEND_QUEUE, _REPAIR_OFF_WITHOUT_PROBE = 1, 2, -1


def sequence_number(connection, queue):
    connection.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, 1)
    connection.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR_QUEUE, queue)
    (number,) = struct.unpack("I", connection.getsockopt(socket.IPPROTO_TCP, _TCP_QUEUE_SEQ, 4))
    connection.setsockopt(socket.IPPROTO_TCP, _TCP_REPAIR, _REPAIR_OFF_WITHOUT_PROBE)
    return number


def send_stray_segment(host, connection, offset):
    """Sends a segment of `connection` whose sequence number is `offset` away from the next one."""
    ends = (connection.getsockname(), connection.getpeername())
    source, destination = (end[0].removeprefix("::ffff:") for end in ends)
    sequence = (sequence_number(connection, _SEND_QUEUE) + offset) % 2**32
    header = struct.pack("!HHII", ends[0][1], ends[1][1], sequence, sequence_number(connection, _RECEIVE_QUEUE))
    header += struct.pack("!BBH", 5 << 4, 0x10, 512)
    rest = bytes(2) + b"late"
    with host.socket(family_of(source), socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        summed = b"".join(socket.inet_pton(raw.family, address) for address in (source, destination))
        summed += struct.pack("!HH", socket.IPPROTO_TCP, len(header) + 2 + len(rest)) + header + rest
        # The ones' complement sum of 16-bit words is the remainder modulo 0xffff.
        checksum = -int.from_bytes(summed) % 0xFFFF
        raw.bind((source, 0))
        raw.sendto(header + struct.pack("!H", checksum) + rest, (destination, 0))


def exchange(client, backend):
    for sender, receiver in ((client, backend), (backend, client)):
        sender.sendall(b"x")
        if (received := receiver.recv(16)) != b"x":
            raise ConnectionError(f"received {received!r}")


@profile("out-of-window", "one stray TCP segment, from either end")
def out_of_window(case):
    case.build()
    case.start(case.ordinary_flows())
    listener = listen(case.n2, 8082)
    listener.settimeout(ANSWER_SECONDS)
    write_workload(case.n2, "stream", 8082)
    (service,) = case.cluster.create_services("stream")
    case.expect_working("Service traffic", case.standard_services())
    case.eventually("the backend is registered", lambda: [] if case.cluster.endpoints(service) else ["no endpoint"])
    case.cluster.program_a_change()
    paths = flows("n1 -> the backend itself", case.n1, case.n2.ip, 8082)
    paths += case.to_cluster_ip(case.n1, service) + case.to_cluster_ip(case.inner, service)
    paths += case.to_node_port(case.lan, case.n1, service) + case.to_node_port(case.lan, case.n2, service)
    problems = []
    for flow in (flow for flow in paths if flow.protocol == "TCP"):
        for sender in ("client", "backend"):
            for offset in (-(2**28), 2**28):
                try:
                    with connect(flow) as client, listener.accept()[0] as backend:
                        for end in (client, backend):
                            end.settimeout(2 if problems else ANSWER_SECONDS)
                        exchange(client, backend)
                        send_stray_segment(
                            *((flow.client, client) if sender == "client" else (case.n2, backend)), offset
                        )
                        # A reset that the segment causes has arrived by the second exchange.
                        exchange(client, backend)
                        exchange(client, backend)
                except OSError as error:
                    problems.append(f"{flow}: segment from the {sender} at {offset:+}: {error}")
    case.expect("connections survive a stray segment", problems)


@profile("asymmetric", "n1 forwards only one direction of other hosts' connections")
def asymmetric_routing(case):
    case.build()
    case.lan.connect("return", case.inner, "return")
    gateway = case.lan.add_address("return", RETURN_LINK, 1)
    case.inner.add_address("return", RETURN_LINK, 2)
    case.inner.route("add", LAN, gateway)
    unrelated = [flow for flow in case.ordinary_flows() if "forwarded" not in flow.name]
    unrelated += flows("requests through n1", case.lan, case.inner.ip, DATABASE_PORT, "inner", sources=case.lan.ip)
    unrelated += flows("replies through n1", case.inner, case.lan.ip, DATABASE_PORT, "lan", sources=case.inner.ip)
    case.start(unrelated)
    case.expect_working("Service traffic", case.standard_services())


@profile("foreign-mark", "packets with WireGuard's fwmark 0xca6c")
def foreign_mark(case):
    case.build()
    for command in ("iptables", "ip6tables"):
        case.n1.shell(
            f"{command} -t mangle -A PREROUTING -i eth1 -j MARK --set-mark {WIREGUARD_MARK};"
            f"for protocol in tcp udp; do {command} -A FORWARD -p $protocol --dport {PRIVATE_PORT} -j DROP; done"
        )
    # Masquerading would replace this source address with eth0's.
    source = INNER[1]
    unrelated = flows("marked", case.n1, case.lan.ip, DATABASE_PORT, "lan", sources=source, mark=WIREGUARD_MARK)
    unrelated += flows("marked and blocked", case.inner, case.lan.ip, PRIVATE_PORT)
    case.start(case.ordinary_flows() + unrelated)
    paths = case.standard_services() + case.to_cluster_ip(case.inner, case.remote)
    paths += flows("marked -> ClusterIP", case.n1, case.remote.cluster_ip, 80, "remote", mark=WIREGUARD_MARK)
    case.expect_working("Service traffic", paths)
