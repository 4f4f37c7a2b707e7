"""Repeats one SRV query, one at a time, and prints statistics as JSON.

dnsperf 2.10 cannot read a TCP response larger than 16 KiB, and the complete answer for 500 endpoints is larger.
"""

import argparse
import json
import socket
import struct
import sys
import time

EDNS_SIZE = 4096
# CoreDNS closes a connection after 128 queries.
QUERIES_PER_CONNECTION = 100
TYPE_SRV, TYPE_OPT, CLASS_IN = 33, 41, 1
RECURSION_DESIRED, TRUNCATED, RESPONSE_CODE = 0x0100, 0x0200, 0x000F


def encode_query(identifier: int, name: str) -> bytes:
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.rstrip(".").split("."))
    header = struct.pack("!6H", identifier, RECURSION_DESIRED, 1, 0, 0, 1)
    return header + labels + struct.pack("!xHH", TYPE_SRV, CLASS_IN) + struct.pack("!xHHIH", TYPE_OPT, EDNS_SIZE, 0, 0)


def check_response(response: bytes, identifier: int, records: int | None) -> None:
    """Raises ValueError unless the response has `records` answers or, for None, has some and is truncated."""
    answered, flags, _, answers = struct.unpack_from("!4H", response)
    if answered != identifier or flags & RESPONSE_CODE:
        raise ValueError(f"query {identifier} got response {answered} with code {flags & RESPONSE_CODE}")
    truncated = bool(flags & TRUNCATED)
    if answers == 0 or (None if truncated else answers) != records:
        raise ValueError(f"a {'truncated' if truncated else 'complete'} response has {answers} records")


def exchange(connection: socket.socket, query: bytes) -> bytes:
    if connection.type == socket.SOCK_DGRAM:
        connection.send(query)
        return connection.recv(65535)
    connection.sendall(struct.pack("!H", len(query)) + query)
    with connection.makefile("rb") as stream:
        (length,) = struct.unpack("!H", stream.read(2))
        if len(response := stream.read(length)) != length:
            raise ValueError("the connection closed within a response")
    return response


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address")
    parser.add_argument("port", type=int)
    parser.add_argument("name")
    parser.add_argument("seconds", type=float)
    parser.add_argument("--tcp", type=int, metavar="RECORDS", help="use TCP and expect this many records")
    arguments = parser.parse_args()
    completed, received, started = 0, 0, time.monotonic()
    try:
        while time.monotonic() - started < arguments.seconds:
            with socket.socket(type=socket.SOCK_STREAM if arguments.tcp else socket.SOCK_DGRAM) as connection:
                connection.settimeout(5)
                connection.connect((arguments.address, arguments.port))
                for identifier in range(QUERIES_PER_CONNECTION):
                    response = exchange(connection, encode_query(identifier, arguments.name))
                    check_response(response, identifier, arguments.tcp)
                    completed += 1
                    received += len(response)
    except (OSError, ValueError, struct.error) as error:
        print(f"after {completed} queries: {error}", file=sys.stderr)
        return 1
    seconds = time.monotonic() - started
    totals = {"latency": seconds / completed, "response_bytes": received / completed}
    print(json.dumps({"completed": completed, "seconds": seconds, **totals}))
    return 0


if __name__ == "__main__":
    sys.exit(main())
