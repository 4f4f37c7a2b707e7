"""A lab in which the answering process and the client each get a core."""

import contextlib
import os
from pathlib import Path

from lab import NO_INPUT, Host, Lab, Process


def pin(process: Process, cores: set[int]) -> None:
    for thread in os.listdir(f"/proc/{process.child.pid}/task"):
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), cores)


class PinnedLab(Lab):
    """Each process starts on one core, so its runtime sizes itself for one."""

    def __init__(self, work: Path) -> None:
        super().__init__(work)
        cores = sorted(os.sched_getaffinity(0))
        self.server_core, self.client_core = cores[:2]
        self.other_cores = set(cores[2:] or cores)

    def start(self, name: str, host: Host, *command: str | Path, stdin: Path = NO_INPUT) -> Process:
        return super().start(name, host, "taskset", "--cpu-list", str(self.server_core), *command, stdin=stdin)

    def give_core_to(self, answering: Process) -> None:
        """Pins one process to the server's core, and moves the rest to the other cores."""
        self.check_running()
        for process in self.processes:
            pin(process, {self.server_core} if process is answering else self.other_cores)
