"""Runs jobs side by side, as far as the CPUs allow."""

import os
import tempfile
import time
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from pathlib import Path

from deploy.harness.case import CaseResult
from deploy.harness.jobs import Job, Settings, VmJob
from deploy.harness.system import Failure

# More cases than fit on this many CPUs would exhaust the kernel's default neighbour table.
MAX_CPUS = 4


@dataclass
class _Running:
    job: Job
    output: Path
    cpu: int
    started: float


def usable_cpus() -> list[int]:
    return sorted(os.sched_getaffinity(0))[:MAX_CPUS]


def can_start(job: Job, running: Sequence[Job], cpus: int, most: int | None) -> bool:
    """`most` is a number of jobs, which replaces the rule that they must fit on the `cpus`."""
    if not running:
        return True
    if job.lock and any(other.lock == job.lock for other in running):
        return False
    # Another kernel is slow even with a CPU to itself. Beside the other kinds of job, its requests would time out.
    is_vm = isinstance(job, VmJob)
    if any(isinstance(other, VmJob) != is_vm for other in running):
        return False
    together = [job, *running]
    fits = sum(each.cpus for each in together) <= cpus
    if most is None:
        return fits
    must_fit = is_vm or any(each.cpus > cpus for each in together)
    return len(together) <= most and (fits or not must_fit)


def run(jobs: Sequence[Job], settings: Settings, most: int | None) -> Generator[CaseResult, None, None]:
    """Yields each result as its job ends. Closing the generator stops the jobs that still run."""
    cpus = usable_cpus()
    waiting = list(jobs)
    running: dict[int, _Running] = {}
    with tempfile.TemporaryDirectory(prefix="fairlead-results-") as directory:
        try:
            while waiting or running:
                others = [each.job for each in running.values()]
                job = next((job for job in waiting if can_start(job, others, len(cpus), most)), None)
                if not job:
                    yield _wait(running)
                    continue
                waiting.remove(job)
                output = Path(directory, job.name.replace("/", "-"))
                output.touch()
                taken = {each.cpu for each in running.values() if isinstance(each.job, VmJob)}
                cpu = min(set(cpus) - taken)
                try:
                    running[job.start(settings, output, cpu)] = _Running(job, output, cpu, time.monotonic())
                except (Failure, OSError) as error:
                    yield job.result_of_one_check("the case starts", [str(error)])
        finally:
            for pid, each in running.items():
                each.job.stop(pid)
            for pid in running:
                os.waitpid(pid, 0)


def _wait(running: dict[int, _Running]) -> CaseResult:
    """Waits for the next job to end, and removes it."""
    pid, status = os.wait()
    while pid not in running:
        pid, status = os.wait()
    ended = running.pop(pid)
    result = ended.job.result(ended.output.read_text(errors="replace"), os.waitstatus_to_exitcode(status))
    result["seconds"] = time.monotonic() - ended.started
    return result
