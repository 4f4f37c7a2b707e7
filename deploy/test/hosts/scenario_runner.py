"""The command line of the suites that run named scenarios in sandboxes: ../dns and ../tools."""

import argparse
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

import report
from run import check_prerequisites, run_cases


def parse_arguments(description, scenarios, slow):
    listing = "\n".join(f"  {name:26}{profile.summary}" for name, (profile, _) in scenarios.items())
    parser = argparse.ArgumentParser(
        description=description, epilog=f"scenarios:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=lambda path: Path(path).resolve(), help="the fairlead binary")
    parser.add_argument("--only", type=lambda text: text.split(","), metavar="SCENARIO,...", help="default: all")
    parser.add_argument("--jobs", type=int, default=min(2 * os.cpu_count(), 8), help="scenarios that run at once")
    parser.add_argument("--timeout", type=int, default=45, metavar="SECONDS", help="for Fairlead to apply a change")
    if slow:
        parser.add_argument("--short", action="store_true", help=f"without --only, leave out {', '.join(slow)}")
    parser.set_defaults(short=False, in_vm=None)
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.only or [] if name not in scenarios]:
        parser.error(f"unknown scenario: {', '.join(unknown)}")
    check_prerequisites(parser, arguments)
    return arguments


def main(description, scenarios, prepare_tools, slow=()):
    """`scenarios` is {name: (profile, data planes)}, and `slow` names those that --short leaves out.

    `prepare_tools` takes a directory to fill, whose bin/ is in their PATH, and the names of the scenarios that run.
    """
    arguments = parse_arguments(description, scenarios, slow)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    started = time.monotonic()
    not_run = slow if arguments.short and not arguments.only else ()
    selected = {name: scenarios[name] for name in arguments.only or scenarios if name not in not_run}
    cases = [(profile.name, mode) for profile, modes in selected.values() for mode in modes]
    with tempfile.TemporaryDirectory(prefix="fairlead-scenarios-") as directory:
        prepare_tools(Path(directory), list(selected))
        # Tools are keyed by the Debian release of a profile's nft, which no scenario sets.
        results = list(run_cases(cases, {None: Path(directory)}, arguments))
    failed = [result for result in results if result["failures"]]
    for result in failed:
        report.failure(result)
    for name in not_run:
        print(f"not run: {name}, which is too slow for --short")
    print(
        f"{len(results) - len(failed)} of {len(results)} cases passed, with {sum(r['checks'] for r in results)} checks,"
        f" in {time.monotonic() - started:.0f} s"
    )
    return 1 if failed else 0
