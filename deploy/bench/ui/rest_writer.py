"""REST writes over connections that stay open, so that no timing includes a handshake."""

import http.client
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

from deploy.bench.control_plane.objects import Line, Request
from deploy.harness.system import Failure

CONTENT_TYPES = {"POST": "application/json", "PATCH": "application/merge-patch+json"}


class Writer:
    def __init__(self, servers: list[str], tls: ssl.SSLContext, clients: int) -> None:
        self._connections = [
            http.client.HTTPSConnection(servers[number % len(servers)], timeout=120, context=tls)
            for number in range(clients)
        ]

    def write(self, lines: list[Line]) -> float:
        """Shares the lines among the clients. Returns the wall clock time just before the last request was sent."""
        connections = self._connections[: len(lines)]
        shares = [lines[number :: len(connections)] for number in range(len(connections))]
        with ThreadPoolExecutor(len(connections)) as pool:
            return max(pool.map(_send_share, connections, shares))


def _send_share(connection: http.client.HTTPSConnection, lines: list[Line]) -> float:
    _open(connection)
    return max(_send(connection, request) for line in lines for request in line)


def _open(connection: http.client.HTTPSConnection) -> None:
    """A server may have closed the connection while it was idle."""
    probe = {"method": "GET", "path": "/version", "body": ""}
    try:
        _send(connection, probe)
    except Failure:
        connection.close()
        _send(connection, probe)


def _send(connection: http.client.HTTPSConnection, request: Request) -> float:
    method, path = request["method"], request["path"]
    headers = {"Content-Type": CONTENT_TYPES[method]} if request["body"] else {}
    started = time.time()
    try:
        connection.request(method, path, request["body"].encode() or None, headers)
        response = connection.getresponse()
        text = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        raise Failure(f"{method} {path}: {error}") from error
    if response.status not in (http.HTTPStatus.OK, http.HTTPStatus.CREATED):
        raise Failure(f"{method} {path}: status {response.status}: {text[-500:]}")
    return started
