"""Chooses the jobs of a run: by name, the core, or a sample that fills a given time."""

import functools
import hashlib
import math
from collections.abc import Sequence
from fnmatch import fnmatchcase

from deploy.harness.jobs import Job, VmJob
from deploy.harness.system import DEPLOY

# What a case takes that durations.txt does not list.
USUAL_SECONDS = 30
# A case in another kernel takes about this much longer.
VM_EXTRA_SECONDS = 60


def matches(job: Job, pattern: str) -> bool:
    """A pattern is [SUITE/]SCENARIO[:MODE], and may have wildcards."""
    scenario, _, mode = pattern.partition(":")
    qualified = scenario if "/" in scenario else f"*/{scenario}"
    return fnmatchcase(job.scenario, qualified) and fnmatchcase(job.mode, mode or "*")


def matching(jobs: Sequence[Job], patterns: Sequence[str]) -> list[Job]:
    return [job for job in jobs if any(matches(job, pattern) for pattern in patterns)]


def unmatched(jobs: Sequence[Job], patterns: Sequence[str]) -> list[str]:
    return [pattern for pattern in patterns if not matching(jobs, [pattern])]


def core_patterns() -> list[str]:
    return _lines("core.txt")


@functools.cache
def durations() -> dict[str, int]:
    """Returns {pattern: seconds}."""
    return {pattern: int(seconds) for seconds, pattern in map(str.split, _lines("durations.txt"))}


def expected_seconds(job: Job) -> int:
    listed = (seconds for pattern, seconds in durations().items() if matches(job, pattern))
    seconds = next(listed, USUAL_SECONDS)
    return seconds + VM_EXTRA_SECONDS if isinstance(job, VmJob) else seconds


def longer_than(jobs: Sequence[Job], seconds: int) -> list[Job]:
    return [job for job in jobs if expected_seconds(job) > seconds]


def sample(jobs: Sequence[Job], seed: str, cpu_seconds: float) -> list[Job]:
    """Returns jobs that together reserve at most `cpu_seconds`. The same seed gives the same jobs."""
    shuffled = sorted(jobs, key=lambda job: hashlib.sha256(f"{seed} {job.name}".encode()).digest())
    chosen = []
    for job in shuffled:
        cost = expected_seconds(job) * job.cpus
        if job.is_sampled and cost <= cpu_seconds:
            chosen.append(job)
            cpu_seconds -= cost
    return chosen


def in_start_order(jobs: Sequence[Job]) -> list[Job]:
    """Puts large and long jobs first, so that small ones fill the gaps. Those that share with few others come last."""

    def rank(job: Job) -> tuple[bool, bool, float, int]:
        return math.isinf(job.cpus), isinstance(job, VmJob), -job.cpus, -expected_seconds(job)

    return sorted(jobs, key=rank)


def _lines(name: str) -> list[str]:
    lines = (line.partition("#")[0].strip() for line in (DEPLOY / "test" / name).read_text().splitlines())
    return [line for line in lines if line]
