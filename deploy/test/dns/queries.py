"""Single DNS queries, for checks of what a C library hides: response codes, flags, TTLs and connections."""

import re
import socket
import struct
from dataclasses import dataclass

NOERROR, NXDOMAIN = 0, 3


@dataclass
class Response:
    status: str
    flags: list
    # The data and the TTL of each record in the answer section.
    data: list
    ttls: list
    extended_error: int | None
    milliseconds: int | None

    def differs(self, **expected):
        """Returns a problem if a field is not as expected."""
        same = all(getattr(self, field) == value for field, value in expected.items())
        return [] if same else [f"expected {expected}", f"got {self}"]


def dig(client, server, name, *options, seconds=10):
    """Asks once. Without a response, the status is "no response"."""
    command = ["dig", "-r", f"@{server}", "+tries=1", f"+time={seconds}", "+noall", "+comments", "+answer", "+stats"]
    output = client.run(*command, name, *options, check=False).stdout

    def find(pattern, convert, default=None):
        match = re.search(pattern, output)
        return convert(match[1]) if match else default

    records = [line.split(None, 4) for line in output.splitlines() if line and not line.startswith(";")]
    return Response(
        status=find(r"status: (\w+)", str, "no response"),
        flags=find(r";; flags:([a-z ]*);", str.split, []),
        data=[record[4] for record in records],
        ttls=[int(record[1]) for record in records],
        extended_error=find(r"; EDE: (\d+)", int),
        milliseconds=find(r"Query time: (\d+)", int),
    )


def address_query(name):
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    return struct.pack("!6H", 1, 0x0100, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, 1, 1)


def summarize(response):
    """Returns (code, address, TTL) for a response to `address_query` that has at most one record."""
    code = response[3] & 0xF
    if response[6:12] != struct.pack("!3H", 1, 0, 0):
        return code, None, None
    return code, socket.inet_ntoa(response[-4:]), int.from_bytes(response[-10:-6])
