"""The network of a benchmark: IPv4 hosts with the kernel's default settings, on one switch."""

import os
import shutil
import signal
from collections.abc import Sequence
from pathlib import Path

from deploy.harness import process
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host, Subnet, Switch, remove_all_hosts
from deploy.harness.process import Process
from deploy.harness.system import run

LAN = Subnet("10.0.0.0/22")
FIRST_HOST = 11
# One command can load a large cluster, or be a whole measurement.
LONG_SECONDS = 900


def output_of(*command: object, stdin: str = "", seconds: float = LONG_SECONDS) -> str:
    return run(*command, stdin=stdin, seconds=seconds).stdout


class Lab:
    def __init__(self, prefix: Sequence[object] = ()) -> None:
        """`prefix` is a command that runs every process."""
        self.prefix = prefix
        self.switch = _build_switch()

    def add_host(self, name: str) -> Host:
        return self.switch.add_host(name, FIRST_HOST + len(self.switch.hosts))

    def start(self, name: str, host: Host, *command: object, stdin: Path = Path(os.devnull)) -> Process:
        """Starts a program with an empty log."""
        program = Process(name, *host.command(*self.prefix, *command), stdin=stdin)
        program.log.unlink(missing_ok=True)
        return program.start()

    def stop(self, *processes: Process, kill: bool = False) -> None:
        """Also fails if any other process has exited, because the last measurement is then invalid."""
        process.require_all_running()
        process.stop(*processes, number=signal.SIGKILL if kill else signal.SIGTERM)

    def clear(self) -> None:
        """Kills every process and removes every host and file."""
        self.stop(*process.started_processes(), kill=True)
        remove_all_hosts()
        for path in WORK.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.switch = _build_switch()


def _build_switch() -> Switch:
    switch = Switch(Host.create("lan", current=True, sysctls={}), LAN, sysctls={})
    # A switch has no firewall.
    for setting in Path("/proc/sys/net/bridge").glob("bridge-nf-call-*"):
        setting.write_text("0")
    return switch
