"""Prints results. A result is a dictionary, so that it can cross the sandbox and the user-mode kernel as JSON."""

MAX_DETAIL_LINES = 14
MAX_LINE_LENGTH = 400


def progress(result):
    verdict = "FAILED" if result["failures"] else "ok"
    print(f"{verdict:6} {result['profile']} in {result['mode']} ({result['seconds']:.0f} s)", flush=True)


def failure(result):
    print(f"\n=== {result['profile']} in {result['mode']}")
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


def table(profiles, modes, results, not_run):
    """`not_run` is {(profile, mode): reason}. Cells that were not selected stay empty."""
    by_case = {(result["profile"], result["mode"]): result for result in results}
    reasons = list(dict.fromkeys(not_run.values()))

    def cell(key):
        if key in not_run:
            return f"not run [{reasons.index(not_run[key]) + 1}]"
        if key not in by_case:
            return "-"
        result = by_case[key]
        return f"{'FAILED' if result['failures'] else 'ok'} {result['failed_requests']}/{result['requests']}"

    print("\nResult, and failed/sent requests")
    print(f"{'profile':26}" + "".join(f"{mode:18}" for mode in modes).rstrip())
    for name in profiles:
        print(f"{name:26}" + "".join(f"{cell((name, mode)):18}" for mode in modes).rstrip())
    for number, reason in enumerate(reasons, 1):
        print(f"[{number}] {reason}")
