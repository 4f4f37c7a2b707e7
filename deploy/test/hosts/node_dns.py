"""Checks that queries reach the agent's node-local resolver through the host's firewall and NAT rules."""

import socket
import threading

from deploy.harness.network import Host

ADDRESS = "169.254.74.53"
# `health.fairlead. CH TXT`, which the resolver refuses without asking a server or an upstream.
_QUERY = b"\x12\x34\0\0\0\x01\0\0\0\0\0\0\x06health\x08fairlead\0\0\x10\0\x03"
_REFUSED = 5
_TIMEOUT_SECONDS = 2


def problems(*clients: Host) -> list[str]:
    """Describes each client and protocol that gets no answer from the resolver."""
    found = []
    for client in clients:
        for protocol, kind in (("UDP", socket.SOCK_DGRAM), ("TCP", socket.SOCK_STREAM)):
            try:
                answer = _ask(client, kind)
                if len(answer) < 4 or answer[:2] != _QUERY[:2] or answer[3] & 0xF != _REFUSED:
                    found.append(f"{protocol} from {client.name}: unexpected answer {answer!r}")
            except OSError as error:
                found.append(f"{protocol} from {client.name}: {error}")
    return found


def serve_upstream(host: Host, address: str) -> None:
    """Starts a name server that answers every UDP query without a record."""
    server = host.socket(4, socket.SOCK_DGRAM)
    server.bind((address, 53))

    def answer() -> None:
        while True:
            query, client = server.recvfrom(512)
            server.sendto(query[:2] + b"\x81\x80" + query[4:], client)

    threading.Thread(target=answer, daemon=True).start()


def _ask(client: Host, kind: socket.SocketKind) -> bytes:
    length = len(_QUERY).to_bytes(2, "big") if kind == socket.SOCK_STREAM else b""
    with client.socket(4, kind) as connection:
        connection.settimeout(_TIMEOUT_SECONDS)
        connection.connect((ADDRESS, 53))
        connection.sendall(length + _QUERY)
        if not length:
            return connection.recv(512)
        with connection.makefile("rb") as stream:
            return stream.read(int.from_bytes(stream.read(2), "big"))
