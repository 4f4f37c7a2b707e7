"""Prints the results of cases."""

from collections.abc import Sequence

from deploy.harness.case import CaseResult

MAX_DETAIL_LINES = 14
MAX_LINE_LENGTH = 400


def progress(result: CaseResult) -> None:
    verdict = "FAILED" if result["failures"] else "ok"
    print(f"{verdict:6} {result['scenario']} in {result['mode']} ({result['seconds']:.0f} s)", flush=True)


def failure(result: CaseResult) -> None:
    print(f"\n=== {result['scenario']} in {result['mode']}")
    for failed in result["failures"]:
        print(f"FAILED: {failed['check']}")
        details = failed["details"]
        for line in details[:MAX_DETAIL_LINES]:
            print(f"    {line[:MAX_LINE_LENGTH]}")
        if len(details) > MAX_DETAIL_LINES:
            print(f"    and {len(details) - MAX_DETAIL_LINES} more lines")
    for name, lines in result["logs"].items():
        if lines:
            print(f"--- end of the log of {name}")
            print("\n".join(f"    {line[:MAX_LINE_LENGTH]}" for line in lines))


def table(
    names: list[str], modes: Sequence[str], results: list[CaseResult], not_run: dict[tuple[str, str], str]
) -> None:
    """`not_run` is {(scenario, mode): reason}. Cells that were not selected stay empty."""
    by_case = {(result["scenario"], result["mode"]): result for result in results}
    reasons = list(dict.fromkeys(not_run.values()))

    def cell(key: tuple[str, str]) -> str:
        if key in not_run:
            return f"not run [{reasons.index(not_run[key]) + 1}]"
        if key not in by_case:
            return "-"
        result = by_case[key]
        return f"{'FAILED' if result['failures'] else 'ok'} {result['failed_requests']}/{result['requests']}"

    print("\nResult, and failed/sent requests")
    print(f"{'scenario':26}" + "".join(f"{mode:18}" for mode in modes).rstrip())
    for name in names:
        print(f"{name:26}" + "".join(f"{cell((name, mode)):18}" for mode in modes).rstrip())
    for number, reason in enumerate(reasons, 1):
        print(f"[{number}] {reason}")
