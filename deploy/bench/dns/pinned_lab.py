"""A lab in which the answering process and the client each get a core."""

import contextlib
import os

from deploy.bench.lib.lab import Lab
from deploy.harness.process import Process, require_all_running, started_processes


def pin(process: Process, cores: set[int]) -> None:
    for thread in os.listdir(f"/proc/{process.pid}/task"):
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), cores)


class PinnedLab(Lab):
    """Each process starts on one core, so its runtime sizes itself for one."""

    def __init__(self) -> None:
        cores = sorted(os.sched_getaffinity(0))
        self.server_core, self.client_core = cores[:2]
        self.other_cores = set(cores[2:] or cores)
        super().__init__(prefix=("taskset", "--cpu-list", self.server_core))

    def give_core_to(self, answering: Process) -> None:
        """Pins one process to the server's core, and moves the rest to the other cores."""
        require_all_running()
        for process in started_processes():
            pin(process, {self.server_core} if process is answering else self.other_cores)
