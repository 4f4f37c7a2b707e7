#!/usr/bin/env python3
"""A TCP server that answers every line with its own name and the client's address, in both address families.

It logs each connection that ends before its first line. Databases hold those against the client.
"""

import argparse
import asyncio
import contextlib
import socket
import sys


async def serve(name: str, ports: list[int]) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        has_spoken = False
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while await reader.readline():
                has_spoken = True
                source = writer.get_extra_info("peername")[0].removeprefix("::ffff:")
                writer.write(f"{name} {source}\n".encode())
        if not has_spoken:
            print(f"silent connection from {writer.get_extra_info('peername')}", file=sys.stderr, flush=True)

    servers = []
    for port in ports:
        listener = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
        servers.append(await asyncio.start_server(answer, sock=listener, backlog=4096))
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("ports", type=int, nargs="+", metavar="port")
    arguments = parser.parse_args()
    asyncio.run(serve(arguments.name, arguments.ports))
