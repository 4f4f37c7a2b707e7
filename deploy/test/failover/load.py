"""Clients of backend.py: a steady stream of new connections, and single connections that stay open."""

import collections
import errno
import itertools
import json
import socket
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from daemons import Daemon
from network import family_of, with_port
from sandbox import WORK
from system import Failure, wait_for

CLIENT = Path(__file__).resolve().with_name("client.py")
# Far less than the grace period, so a connection that waits for a lease to expire fails.
TIMEOUT_SECONDS = 20

_numbers = itertools.count(1)


@dataclass(frozen=True)
class Attempt:
    """One line of client.py's output."""

    started: float
    ended: float
    connected: bool
    backend: str | None
    source: str | None
    error: str | None


class Load:
    def __init__(self, host, address, port, rate):
        self.name = f"{host.name} -> {with_port(address, port)}"
        self._output = WORK / f"load-{next(_numbers)}.jsonl"
        self._output.touch()
        command = [sys.executable, CLIENT, address, port, f"--rate={rate}", f"--timeout={TIMEOUT_SECONDS}"]
        self._client = Daemon(self._output.stem, "sh", "-c", f'exec "$@" > {self._output}', "sh", *command)
        with host.entered():
            self._client.start()

    def attempts(self, since=0):
        """Returns the finished connections that were opened after `since`, in the order of opening."""
        # The last line may be incomplete.
        attempts = (Attempt(**json.loads(line)) for line in self._output.read_text().split("\n")[:-1])
        return sorted((attempt for attempt in attempts if attempt.started >= since), key=lambda a: a.started)

    def next(self, count):
        """Waits until `count` connections that are opened from now on have finished, and returns them."""
        now = time.monotonic()
        wait_for(f"{count} connections {self.name}", lambda: len(self.attempts(now)) >= count)
        return self.attempts(now)

    def stop(self):
        """Returns when every connection has finished."""
        if self._client.process.returncode is None:
            self._client.stop()


def describe_failures(load, attempts):
    """Returns one line for each kind of failure among `attempts`."""
    origin = load.attempts()[0].started
    kinds = collections.defaultdict(list)
    for attempt in attempts:
        if attempt.error:
            kinds[f"{attempt.error} {'after' if attempt.connected else 'in'} connect"].append(attempt.started - origin)
    return [
        f"{load.name}: {len(times)} of {len(attempts)}: {kind}, opened from {times[0]:.2f} s to {times[-1]:.2f} s"
        for kind, times in kinds.items()
    ]


class Sampler:
    """A light load for runs with many clients: a thread that makes one request at a time, ten times a second.

    It gives up before a SYN is retransmitted, so each attempt shows the state of the path at one moment.
    """

    def __init__(self, host, address, port):
        self.name = f"{host.name} -> {with_port(address, port)}"
        self._attempts = []
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(host, address, port), daemon=True)
        self._thread.start()

    def attempts(self, since=0):
        return [attempt for attempt in self._attempts if attempt.started >= since]

    def streak(self, since):
        """Returns the attempts that have succeeded since the last failure."""
        return list(itertools.takewhile(lambda attempt: not attempt.error, reversed(self.attempts(since))))[::-1]

    def stop(self):
        self._stopped.set()

    def _run(self, host, address, port):
        with host.entered():
            while not self._stopped.wait(0.1):
                started, connected, backend, error = time.monotonic(), False, None, None
                try:
                    with socket.create_connection((address, port), timeout=0.7) as connection:
                        connected = True
                        # The handshake needs only kernels, but the answer needs a process on a busy machine.
                        connection.settimeout(3)
                        connection.sendall(b"request\n")
                        backend = connection.recv(512).decode().partition(" ")[0]
                    error = None if backend else "closed without an answer"
                except OSError as failure:
                    error = errno.errorcode.get(failure.errno, "timeout")
                self._attempts.append(Attempt(started, time.monotonic(), connected, backend, None, error))


class Connection:
    """An established connection. With `backend`, it connects again until it reaches that one."""

    def __init__(self, host, address, port, backend=None, connect_seconds=TIMEOUT_SECONDS):
        for _ in range(100):
            self._socket = host.socket(family_of(address), socket.SOCK_STREAM)
            self._socket.settimeout(connect_seconds)
            self._socket.connect((address, port))
            self.backend = self._ask()
            if backend in (None, self.backend):
                return
            self._socket.close()
        raise Failure(f"no connection from {host.name} to {address} reached {backend}")

    def problems(self):
        # After an outage, retransmissions are far apart.
        self._socket.settimeout(60)
        try:
            answer = self._ask()
        except OSError as error:
            return [f"the connection to {self.backend} broke: {error}"]
        return [] if answer == self.backend else [f"the connection to {self.backend} was closed"]

    def _ask(self):
        self._socket.sendall(b"request\n")
        return self._socket.recv(512).decode().partition(" ")[0]
