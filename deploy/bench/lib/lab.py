"""Hosts as network namespaces on one bridge, and the processes that run on them.

Nothing here cleans up. It runs inside the namespaces that launcher.py creates, and they end with the benchmark.
"""

import contextlib
import ctypes
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path

BRIDGE_ADDRESS, PREFIX_LENGTH = "10.0.0.1", 22
STARTUP_SECONDS = 120
COMMAND_SECONDS = 900
NO_INPUT = Path(os.devnull)
_CLONE_NEWNET = 0x40000000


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


@contextlib.contextmanager
def entered(host: Host) -> Iterator[None]:
    def enter(descriptor: int) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, _CLONE_NEWNET):
            raise BenchError(f"cannot enter {host.name}: {os.strerror(ctypes.get_errno())}")

    with open("/proc/thread-self/ns/net") as previous, open(f"/run/netns/{host.name}") as target:
        enter(target.fileno())
        try:
            yield
        finally:
            enter(previous.fileno())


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


def cpu_seconds(processes: list[Process]) -> float:
    return sum(process.cpu_seconds() for process in processes)


def idle_cpu(groups: dict[str, list[Process]], seconds: float) -> dict[str, float]:
    """Returns the microseconds of CPU time per second that each group uses while the caller sends nothing."""
    before = {name: cpu_seconds(group) for name, group in groups.items()}
    time.sleep(seconds)
    return {name: 1e6 * (cpu_seconds(group) - before[name]) / seconds for name, group in groups.items()}


class Lab:
    """The bridge and every process."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.processes: list[Process] = []
        self.hosts: list[Host] = []
        # A private /run holds the names of the namespaces, and hides the sockets of this machine's daemons.
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        # Without an address of its own, the bridge would change it whenever a port comes or goes.
        commands = (
            "link set lo up\nlink add br0 up address 02:00:00:00:00:01 type bridge\n"
            f"address add {BRIDGE_ADDRESS}/{PREFIX_LENGTH} dev br0\n"
        )
        run("ip", "-batch", "-", stdin=commands)
        # The bridge stands for a switch, which has no firewall.
        for setting in Path("/proc/sys/net/bridge").glob("bridge-nf-call-*"):
            setting.write_text("0")

    def add_host(self, name: str) -> Host:
        host = Host(name, str(IPv4Address(BRIDGE_ADDRESS) + 10 + len(self.hosts)))
        self.hosts.append(host)
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "up", "master", "br0", "type", "veth", "peer", "name", "eth0", "netns", name)
        commands = (
            f"link set lo up\nlink set eth0 up\naddress add {host.address}/{PREFIX_LENGTH} dev eth0\n"
            f"route add default via {BRIDGE_ADDRESS}\n"
        )
        run("ip", "-netns", name, "-batch", "-", stdin=commands)
        return host

    def start(self, name: str, host: Host, *command: str | Path, stdin: Path = NO_INPUT) -> Process:
        log = self.work / f"{name}.log"
        with log.open("wb") as output, stdin.open("rb") as source:
            child = subprocess.Popen(host.command(*command), stdin=source, stdout=output, stderr=output)
        self.processes.append(Process(name, child, log))
        return self.processes[-1]

    def stop(self, *processes: Process, kill: bool = False) -> None:
        self.check_running()
        for process in processes:
            self.processes.remove(process)
            if kill:
                process.child.kill()
            else:
                process.child.terminate()
        for process in processes:
            process.child.wait()

    def clear(self) -> None:
        """Kills every process and removes every host and file."""
        self.stop(*self.processes, kill=True)
        # The kernel deletes a group of links much faster than each alone.
        commands = "".join(f"link set {host.name} group 1\n" for host in self.hosts) + "link delete group 1\n"
        if self.hosts:
            run("ip", "-batch", "-", stdin=commands)
        self.hosts.clear()
        # The private /run has only this lab's namespaces.
        run("ip", "-all", "netns", "delete")
        run("ip", "neighbour", "flush", "dev", "br0")
        shutil.rmtree(self.work)
        self.work.mkdir(mode=0o700)

    def check_running(self) -> None:
        for process in self.processes:
            if (status := process.child.poll()) is not None:
                log = process.log.read_text(errors="replace")[-2000:]
                raise BenchError(f"{process.name} exited with status {status}:\n{log}")

    def wait_until(self, attempt: Callable[[], object], seconds: float = STARTUP_SECONDS) -> None:
        """Repeats `attempt` until it raises no BenchError."""
        deadline = time.monotonic() + seconds
        while True:
            self.check_running()
            try:
                attempt()
                return
            except BenchError as error:
                if time.monotonic() > deadline:
                    raise BenchError(f"not ready after {seconds} s: {error}") from error
            time.sleep(0.25)
