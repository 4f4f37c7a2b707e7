"""One scenario in one data plane, and the record of its checks. A check has a list of problems, empty if it passed."""

import http.client
from collections.abc import Callable, Iterable
from typing import TypedDict

from deploy.harness.namespaces import WORK
from deploy.harness.system import Failure, poll


class FailedCheck(TypedDict):
    check: str
    details: list[str]


class CaseResult(TypedDict):
    """A dictionary, so that it can leave a sandbox and a virtual machine as JSON."""

    scenario: str
    mode: str
    seconds: float
    checks: int
    requests: int
    failed_requests: int
    failures: list[FailedCheck]
    logs: dict[str, list[str]]


class Case:
    def __init__(self, mode: str, short: bool, in_vm: bool, timeout: float) -> None:
        self.mode = mode
        self.short = short
        self.in_vm = in_vm
        self.timeout = timeout
        self.checks = 0
        self.requests = 0
        self.failed_requests = 0
        self.failures: list[FailedCheck] = []

    @property
    def patience(self) -> float:
        """Seconds to wait for the product. A case that has already failed need not wait as long."""
        return (min(5, self.timeout) if self.failures else self.timeout) * (2 if self.in_vm else 1)

    def expect(self, name: str, problems: Iterable[str] | None) -> bool:
        """Records one check, and returns whether it passed."""
        self.checks += 1
        if problems:
            self.failures.append({"check": name, "details": list(problems)})
        return not problems

    def eventually(self, name: str, problems: Callable[[], list[str]]) -> bool:
        return self.expect(name, poll(problems, self.patience))

    def finish(self) -> None:
        """Makes the checks that follow every scenario, even one that has failed."""

    def result(self, scenario: str, logs: dict[str, list[str]]) -> CaseResult:
        return {
            "scenario": scenario,
            "mode": self.mode,
            "seconds": 0,
            "checks": self.checks,
            "requests": self.requests,
            "failed_requests": self.failed_requests,
            "failures": self.failures,
            "logs": logs,
        }


def log_tails() -> dict[str, list[str]]:
    return {log.stem: log.read_text(errors="replace").splitlines()[-12:] for log in sorted(WORK.glob("*.log"))}


def differs(actual: object, expected: object) -> list[str]:
    return [] if actual == expected else [f"expected {expected!r}", f"got {actual!r}"]


def catching(problems: Callable[[], list[str]]) -> list[str]:
    """Returns the result of `problems`, or the error that it raised."""
    try:
        return problems()
    except (Failure, OSError, http.client.HTTPException) as error:
        return str(error).splitlines() or [repr(error)]
