#!/usr/bin/env python3
"""Opens connections by the clock, whatever becomes of earlier ones, and makes one request on each.

Prints a line of JSON for each connection as it ends. Times are seconds of CLOCK_MONOTONIC. On SIGTERM it opens no more
connections, and exits when the open ones have ended.
"""

import argparse
import asyncio
import errno
import json
import signal
import socket
import time


async def request(address: str, port: int, timeout: float) -> None:
    loop = asyncio.get_running_loop()
    result: dict[str, object] = dict.fromkeys(("backend", "source", "error"))
    result.update(started=time.monotonic(), connected=False)
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as connection:
            connection.setblocking(False)
            async with asyncio.timeout(timeout):
                await loop.sock_connect(connection, (address, port))
                result["connected"] = True
                # A web server answers this too, without headers.
                await loop.sock_sendall(connection, b"GET /\r\n")
                words = (await loop.sock_recv(connection, 512)).decode().split()
        if words:
            result.update(zip(("backend", "source"), words, strict=False))
        else:
            result["error"] = "closed without an answer"
    except OSError as error:
        result["error"] = errno.errorcode[error.errno] if error.errno else "timeout"
    print(json.dumps(result | {"ended": time.monotonic()}), flush=True)


async def run(arguments: argparse.Namespace) -> None:
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    due = time.monotonic()
    end = due + arguments.seconds
    async with asyncio.TaskGroup() as requests:
        while due < end and not stopped.is_set():
            requests.create_task(request(arguments.address, arguments.port, arguments.timeout))
            # After a stall, do not make up for the missed connections with a burst.
            due = max(due + 1 / arguments.rate, time.monotonic())
            await asyncio.sleep(due - time.monotonic())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address")
    parser.add_argument("port", type=int)
    parser.add_argument("--rate", type=float, default=100, help="connections per second (default: 100)")
    parser.add_argument("--timeout", type=float, default=5, help="seconds for connection and answer (default: 5)")
    parser.add_argument("--seconds", type=float, default=600, help="stop after this time (default: 600)")
    asyncio.run(run(parser.parse_args()))
