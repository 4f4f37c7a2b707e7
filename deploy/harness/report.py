"""Prints the results of cases."""

from collections.abc import Mapping, Sequence

from deploy.harness.case import CaseResult
from deploy.harness.jobs import Job
from deploy.harness.record import Record
from deploy.harness.suite import MODES

MAX_DETAIL_LINES = 14
MAX_LINE_LENGTH = 400
COLUMN_WIDTH = 20


def _name(result: CaseResult) -> str:
    return f"{result['scenario']}:{result['mode']}".removesuffix(":")


def progress(result: CaseResult) -> None:
    verdict = "FAILED" if result["failures"] else "ok"
    details = f"{result['seconds']:.0f} s"
    if result["requests"]:
        details += f", {result['failed_requests']} of {result['requests']} requests unanswered"
    print(f"{verdict:6} {_name(result)} ({details})", flush=True)


def failure(result: CaseResult) -> None:
    print(f"\n=== {_name(result)}")
    for name, lines in result["logs"].items():
        if lines:
            print(f"--- end of the log of {name}")
            print("\n".join(f"    {line[:MAX_LINE_LENGTH]}" for line in lines))
    # These come last, because a long output is often cut to its end.
    for failed in result["failures"]:
        print(f"FAILED: {failed['check']}")
        details = failed["details"]
        for line in details[:MAX_DETAIL_LINES]:
            print(f"    {line[:MAX_LINE_LENGTH]}")
        if len(details) > MAX_DETAIL_LINES:
            print(f"    and {len(details) - MAX_DETAIL_LINES} more lines")


def _verdict(results: Sequence[CaseResult]) -> str:
    if not results:
        return "NOT RUN"
    *earlier, last = results
    if last["failures"]:
        return "FAILED"
    # A case that fails only sometimes has a cause, so a later success does not hide it.
    return "ok, failed before" if any(result["failures"] for result in earlier) else f"ok {last['seconds']:.0f} s"


def table(jobs: Sequence[Job], record: Record, excluded: Mapping[Job, str]) -> None:
    """Prints a row for each scenario. `excluded` has the reasons of the jobs that cannot run."""
    reasons = list(dict.fromkeys(excluded[job] for job in jobs if job in excluded))
    cells = {}
    for job in jobs:
        text = f"excluded [{reasons.index(excluded[job]) + 1}]" if job in excluded else _verdict(record.results_of(job))
        cells[job.scenario, job.mode] = text
    scenarios = sorted({job.scenario for job in jobs})
    modes = [mode for mode in (*MODES, "") if any(job.mode == mode for job in jobs)]
    rows = [["scenario", *(mode or "own choice" for mode in modes)]]
    rows += [[scenario, *(cells.get((scenario, mode), "-") for mode in modes)] for scenario in scenarios]
    name_width = max(len(row[0]) for row in rows) + 2
    print()
    for name, *columns in rows:
        print(name.ljust(name_width) + "".join(column.ljust(COLUMN_WIDTH) for column in columns).rstrip())
    for number, reason in enumerate(reasons, 1):
        print(f"[{number}] {reason}")
