"""Single DNS queries, for checks of what a C library hides: response codes, flags, TTLs and connections."""

import re
import socket
import struct
from dataclasses import dataclass

NOERROR, NXDOMAIN = 0, 3
STALE_ANSWER, STALE_NXDOMAIN = 3, 19
_A, _OPT, _EXTENDED_ERROR = 1, 41, 15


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
    edns = struct.pack("!BHHIH", 0, _OPT, 1232, 0, 0)
    return struct.pack("!6H", 1, 0x0100, 1, 0, 0, 1) + labels + struct.pack("!BHH", 0, _A, 1) + edns


def summarize(response):
    """Returns (response code, address or None, extended error or None) for a response to `address_query`."""

    def skip_name(offset):
        while 0 < response[offset] < 0xC0:
            offset += 1 + response[offset]
        return offset + (2 if response[offset] else 1)

    address = extended_error = None
    offset = skip_name(12) + 4
    while offset < len(response):
        offset = skip_name(offset)
        kind, _, _, length = struct.unpack_from("!HHIH", response, offset)
        data = response[offset + 10 : offset + 10 + length]
        offset += 10 + length
        if kind == _A:
            address = socket.inet_ntoa(data)
        elif kind == _OPT and int.from_bytes(data[:2]) == _EXTENDED_ERROR:
            extended_error = int.from_bytes(data[4:6])
    return response[3] & 0xF, address, extended_error
