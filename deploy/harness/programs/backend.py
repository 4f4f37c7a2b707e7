#!/usr/bin/env python3
"""A server that answers every TCP line and UDP datagram with its name and the client's address, in both families.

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

    def answer_datagram(udp: socket.socket) -> None:
        with contextlib.suppress(OSError):
            _, client = udp.recvfrom(512)
            udp.sendto(f"{name} {client[0].removeprefix('::ffff:')}\n".encode(), client)

    servers = []
    for port in ports:
        listener = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
        servers.append(await asyncio.start_server(answer, sock=listener, backlog=4096))
        udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        udp.bind(("::", port))
        asyncio.get_running_loop().add_reader(udp, answer_datagram, udp)
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name")
    parser.add_argument("ports", type=int, nargs="+", metavar="port")
    arguments = parser.parse_args()
    asyncio.run(serve(arguments.name, arguments.ports))
