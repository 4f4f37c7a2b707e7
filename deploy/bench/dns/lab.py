"""Hosts as network namespaces on one bridge, and the processes that run on them.

Nothing here cleans up. It runs inside the namespaces that bench_dns.py creates, and they end with that program.
"""

import contextlib
import ctypes
import os
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

BRIDGE_ADDRESS = "10.0.0.1"
STARTUP_SECONDS = 120
COMMAND_SECONDS = 900


class BenchError(Exception):
    """The benchmark cannot produce a valid result."""


def run(*command: str | Path, stdin: str = "", seconds: float = COMMAND_SECONDS) -> str:
    """Runs a command and returns its standard output."""
    text = " ".join(map(str, command))
    try:
        result = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=seconds, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BenchError(f"{text}: {error}") from error
    if result.returncode != 0:
        raise BenchError(f"{text}: exit status {result.returncode}: {(result.stderr or result.stdout)[-2000:]}")
    return result.stdout


@dataclass(frozen=True)
class Host:
    name: str
    address: str

    def command(self, *command: str | Path) -> list[str | Path]:
        return ["ip", "netns", "exec", self.name, *command]


@dataclass(frozen=True)
class Process:
    name: str
    child: subprocess.Popen[bytes]
    log: Path

    def cpu_seconds(self) -> float:
        """Returns the scheduler's run time of all threads, including those that have exited, in ns resolution."""
        clock = ctypes.c_int()
        if error := ctypes.CDLL(None).clock_getcpuclockid(self.child.pid, ctypes.byref(clock)):
            raise BenchError(f"cannot read the CPU time of {self.name}: {os.strerror(error)}")
        return time.clock_gettime(clock.value)

    def pin(self, cores: set[int]) -> None:
        for thread in os.listdir(f"/proc/{self.child.pid}/task"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), cores)


class Lab:
    """The bridge and every process. Each process starts on one core, so its runtime sizes itself for one."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.processes: list[Process] = []
        self.hosts: list[Host] = []
        cores = sorted(os.sched_getaffinity(0))
        self.server_core, self.client_core = cores[:2]
        self.other_cores = set(cores[2:] or cores)
        # A private /run holds the names of the namespaces, and hides the sockets of this machine's daemons.
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        commands = f"link set lo up\nlink add br0 up type bridge\naddress add {BRIDGE_ADDRESS}/24 dev br0\n"
        run("ip", "-batch", "-", stdin=commands)

    def add_host(self, name: str) -> Host:
        host = Host(name, f"10.0.0.{11 + len(self.hosts)}")
        self.hosts.append(host)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "up", "master", "br0", "type", "veth", "peer", "name", "eth0", "netns", name)
        commands = (
            f"link set lo up\nlink set eth0 up\naddress add {host.address}/24 dev eth0\n"
            f"route add default via {BRIDGE_ADDRESS}\n"
        )
        run("ip", "-netns", name, "-batch", "-", stdin=commands)
        return host

    def start(self, name: str, host: Host, *command: str | Path) -> Process:
        log = self.work / f"{name}.log"
        pinned = host.command("taskset", "--cpu-list", str(self.server_core), *command)
        with log.open("wb") as output:
            child = subprocess.Popen(pinned, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        self.processes.append(Process(name, child, log))
        return self.processes[-1]

    def give_core_to(self, answering: Process) -> None:
        """Pins one process to the server's core, and moves the rest to the other cores."""
        self.check_running()
        for process in self.processes:
            process.pin({self.server_core} if process is answering else self.other_cores)

    def check_running(self) -> None:
        for process in self.processes:
            if (status := process.child.poll()) is not None:
                log = process.log.read_text(errors="replace")[-2000:]
                raise BenchError(f"{process.name} exited with status {status}:\n{log}")

    def wait_until(self, attempt: Callable[[], object]) -> None:
        """Repeats `attempt` until it raises no BenchError."""
        deadline = time.monotonic() + STARTUP_SECONDS
        while True:
            self.check_running()
            try:
                attempt()
                return
            except BenchError as error:
                if time.monotonic() > deadline:
                    raise BenchError(f"not ready after {STARTUP_SECONDS} s: {error}") from error
            time.sleep(0.25)
