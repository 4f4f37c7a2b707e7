"""A name server whose answers and delays a scenario decides, over UDP, TCP and TLS."""

import contextlib
import heapq
import itertools
import socket
import ssl
import struct
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from deploy.harness.namespaces import WORK
from deploy.harness.system import run
from deploy.test.dns.queries import NOERROR, NXDOMAIN

SERVFAIL, REFUSED = 2, 5
TLS_NAME = "dns.example.net"
_A, _SOA, _PTR = 1, 6, 12
_SO_RCVBUFFORCE = 33


@dataclass
class Reply:
    """The data of a name: addresses, or a host name for PTR. Without any, the code is NXDOMAIN unless it is given."""

    data: tuple = ()
    delay: float = 0
    code: int | None = None


def trust_certificate():
    """Creates the certificate of every scripted upstream, and makes it the host's only trusted one."""
    certificate, key = WORK / "upstream.crt", WORK / "upstream.key"
    subject = ["-subj", f"/CN={TLS_NAME}", "-addext", f"subjectAltName=DNS:{TLS_NAME}"]
    subject += ["-addext", "basicConstraints=critical,CA:FALSE"]
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", certificate, *subject)
    store = Path("/etc/ssl/certs/ca-certificates.crt")
    store.parent.mkdir(parents=True, exist_ok=True)
    store.write_text(certificate.read_text())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    ScriptedUpstream.tls = context


class ScriptedUpstream:
    """`script` takes a name in lower case and returns a Reply, or None for silence. It may be replaced at any time."""

    tls = None

    def __init__(self, host, address, script, transports):
        self.address, self.script = address, script
        # The transport and the name of each query, and the number of TCP and TLS connections.
        self.asked, self.connections = [], 0
        self._due, self._order, self._changed = [], itertools.count(), threading.Condition()
        self._start(self._send_when_due)
        for transport in transports:
            listener = host.socket(4, socket.SOCK_DGRAM if transport == "udp" else socket.SOCK_STREAM)
            listener.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 16 << 20)
            listener.bind((address, 853 if transport == "tls" else 53))
            if transport == "udp":
                self._start(self._serve_datagrams, listener)
            else:
                listener.listen(128)
                self._start(self._accept, listener, transport)

    def names(self, transport=None):
        return [name for used, name in list(self.asked) if transport in (None, used)]

    @staticmethod
    def _start(function, *arguments):
        threading.Thread(target=function, args=arguments, daemon=True).start()

    def _serve_datagrams(self, listener):
        while True:
            query, client = listener.recvfrom(4096)
            self._answer("udp", query, lambda response, client=client: listener.sendto(response, client))

    def _accept(self, listener, transport):
        while True:
            self._start(self._serve_stream, listener.accept()[0], transport)
            self.connections += 1

    def _serve_stream(self, connection, transport):
        with contextlib.suppress(OSError):
            if transport == "tls":
                connection = self.tls.wrap_socket(connection, server_side=True)
            with connection, connection.makefile("rb") as stream:
                while query := stream.read(int.from_bytes(stream.read(2))):
                    self._answer(transport, query, lambda data: connection.sendall(len(data).to_bytes(2) + data))

    def _answer(self, transport, query, send):
        labels, offset = [], 12
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode().lower())
            offset += 1 + length
        name, kind = ".".join(labels), int.from_bytes(query[offset + 1 : offset + 3])
        self.asked.append((transport, name))
        if not (reply := self.script(name)):
            return
        response = _encode(query, query[12 : offset + 5], kind, reply)
        if not reply.delay:
            send(response)
            return
        with self._changed:
            heapq.heappush(self._due, (time.monotonic() + reply.delay, next(self._order), send, response))
            self._changed.notify()

    def _send_when_due(self):
        while True:
            with self._changed:
                while not self._due or self._due[0][0] > time.monotonic():
                    self._changed.wait(self._due[0][0] - time.monotonic() if self._due else None)
                _, _, send, response = heapq.heappop(self._due)
            with contextlib.suppress(OSError):
                send(response)


def _encode(query, question, kind, reply):
    def record(owner, kind, data):
        return owner + struct.pack("!HHIH", kind, 1, 300, len(data)) + data

    def host_name(text):
        return b"".join(bytes([len(label)]) + label.encode() for label in text.split(".")) + b"\0"

    encode = {_A: socket.inet_aton, _PTR: host_name}.get(kind)
    answers = [record(b"\xc0\x0c", kind, encode(data)) for data in reply.data if encode]
    code = reply.code if reply.code is not None else NOERROR if reply.data else NXDOMAIN
    is_negative = not answers and code in (NOERROR, NXDOMAIN)
    authority = [record(b"\0", _SOA, b"\0\0" + struct.pack("!5I", 1, 300, 300, 300, 300))] * is_negative
    # systemd-resolved takes a response without EDNS for a reason to give up TLS.
    has_edns = int.from_bytes(query[10:12])
    additional = [b"\0" + struct.pack("!HHIH", 41, 1232, 0, 0)] * has_edns
    header = query[:2] + struct.pack("!5H", 0x8180 | code, 1, len(answers), len(authority), len(additional))
    return b"".join([header, question, *answers, *authority, *additional])


def zone(records, delay=0, others=Reply()):  # noqa: B008 - a Reply is never changed
    """Returns a script. Each name at or below a key of `records` has that key's address, and the longest key counts."""

    def script(name):
        matches = [domain for domain in records if name == domain or name.endswith(f".{domain}")]
        if matches:
            return Reply((records[max(matches, key=len)],), delay)
        return others and Reply(delay=delay, code=others.code)

    return script
