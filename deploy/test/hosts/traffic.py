"""Test servers and clients, for TCP and UDP in both address families.

Servers and clients share one event loop, and the kernel delivers packets between namespaces at once. A flow that has no
answer shortly after the others got theirs is therefore blocked, however busy the machine is.
"""

import asyncio
import contextlib
import errno
import functools
import itertools
import socket
import threading
from dataclasses import dataclass

from deploy.harness.network import Host, family_of, with_port

PROTOCOLS = {"TCP": socket.SOCK_STREAM, "UDP": socket.SOCK_DGRAM}
ANSWER_SECONDS = 15

# A reused source port could match the conntrack entry of an earlier request.
_source_ports = itertools.cycle(range(10000, 30000))
_request_ids = itertools.count()
_received = set()
_tasks = set()


@dataclass(frozen=True)
class Flow:
    """One traffic path. `servers` names who may answer; it is empty if nobody should."""

    name: str
    client: Host
    address: str
    port: int
    protocol: str
    servers: frozenset
    source: str | None = None
    mark: int = 0
    hop_limit: int = 0
    source_port: int = 0

    def __str__(self):
        return f"{self.name} ({self.protocol} {with_port(self.address, self.port)})"

    def accepts(self, outcome):
        return outcome.server in self.servers if self.servers else not outcome.delivered


@dataclass(frozen=True)
class Outcome:
    """What became of a request. `source` is the client's address as the server saw it."""

    server: str | None = None
    source: str | None = None
    error: str | None = None
    delivered: bool = True

    def __str__(self):
        if self.server:
            return f"answered by {self.server}, which saw {self.source}"
        return self.error + (", but the request arrived" if self.delivered else "")


def flows(name, client, addresses, port, *servers, sources=None, mark=0):
    """Returns a flow for each address and protocol."""
    return [
        Flow(name, client, address, port, protocol, frozenset(servers), sources and sources[family], mark)
        for family, address in addresses.items()
        for protocol in PROTOCOLS
    ]


@functools.cache
def _loop():
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return loop


def _in_loop(coroutine):
    return asyncio.run_coroutine_threadsafe(coroutine, _loop())


def listen(host, port, protocol="TCP", address="::"):
    """Returns a bound socket. The default address covers both families."""
    listener = host.socket(6, PROTOCOLS[protocol])
    listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    listener.bind((address if family_of(address) == 6 else f"::ffff:{address}", port))
    if protocol == "TCP":
        listener.listen(1024)
    return listener


def serve(host, port, name, address="::"):
    """Answers every TCP or UDP request with `name` and the client's address."""
    stream, datagram = (listen(host, port, protocol, address) for protocol in PROTOCOLS)
    datagram.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)

    def answer(request, peer):
        _received.add(request)
        return f"{name} {peer[0].removeprefix('::ffff:')}\n".encode()

    def answer_datagrams():
        # An empty queue raises an OSError.
        with contextlib.suppress(OSError):
            while True:
                request, control, _, peer = datagram.recvmsg(512, 512)
                # The reply comes from the address that was asked, and leaves by the routing table's interface.
                control = [(level, kind, data[:16] + bytes(4)) for level, kind, data in control]
                datagram.sendmsg([answer(request, peer)], control, 0, peer)

    async def answer_connection(connection, peer):
        with connection, contextlib.suppress(OSError):
            while request := await _loop().sock_recv(connection, 512):
                await _loop().sock_sendall(connection, answer(request, peer))

    async def accept():
        _loop().add_reader(datagram, answer_datagrams)
        while True:
            task = asyncio.create_task(answer_connection(*await _loop().sock_accept(stream)))
            _tasks.add(task)
            task.add_done_callback(_tasks.discard)

    stream.setblocking(False)
    datagram.setblocking(False)
    _tasks.add(_in_loop(accept()))


def client_socket(flow):
    client = flow.client.socket(family_of(flow.address), PROTOCOLS[flow.protocol])
    client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if flow.mark:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, flow.mark)
    if flow.hop_limit and family_of(flow.address) == 4:
        client.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, flow.hop_limit)
    elif flow.hop_limit:
        client.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, flow.hop_limit)
    client.bind((flow.source or "", flow.source_port or next(_source_ports)))
    return client


def connect(flow):
    """Opens a blocking connection, for tests that keep it."""
    client = client_socket(flow)
    client.settimeout(ANSWER_SECONDS)
    client.connect((flow.address, flow.port))
    return client


async def _request(flow):
    request = f"request {next(_request_ids)}\n".encode()
    try:
        with client_socket(flow) as client:
            client.setblocking(False)
            await _loop().sock_connect(client, (flow.address, flow.port))
            await _loop().sock_sendall(client, request)
            words = (await _loop().sock_recv(client, 512)).decode().split()
            if len(words) == 2:
                return Outcome(*words)
            error = "closed without an answer"
    except OSError as failure:
        error = errno.errorcode[failure.errno]
    except asyncio.CancelledError:
        error = "no answer"
    return Outcome(error=error, delivered=request in _received)


async def _request_all(paths, seconds):
    tasks = [asyncio.create_task(_request(flow)) for flow in paths]
    awaited = [task for flow, task in zip(paths, tasks, strict=True) if flow.servers]
    # The time counts from the last outcome, because an emulated machine can need longer than that for all of them.
    while awaited:
        ended, awaited = await asyncio.wait(awaited, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if not ended:
            break
    # Several turns of the loop, so that a stall of this process cannot use up the whole time.
    for _ in range(10):
        await asyncio.wait(tasks, timeout=0.02)
    for task in tasks:
        task.cancel()
    return await asyncio.gather(*tasks)


def send(paths, seconds=ANSWER_SECONDS):
    """Sends one request on every path at the same time, without retries. Returns {flow: outcome}."""
    return dict(zip(paths, _in_loop(_request_all(paths, seconds)).result(), strict=True))
