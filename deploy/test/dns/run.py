#!/usr/bin/env python3
"""Tests Fairlead's DNS with real resolvers, proxies and container engines. Needs root.

Every scenario runs in a sandbox of the host profiles (../hosts), with its own network, /etc and upstream name server.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.dont_write_bytecode = True
# First, so that `run` is the host profiles' module and not this file.
sys.path.insert(0, str(HERE.parent / "hosts"))

import report  # noqa: E402
import scenarios  # noqa: E402, F401 - registers the scenarios
from lab import SCENARIOS  # noqa: E402
from run import DEPLOY, run_cases  # noqa: E402


def parse_arguments():
    listing = "\n".join(f"  {name:26}{profile.summary}" for name, (profile, _) in SCENARIOS.items())
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=f"scenarios:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=lambda path: Path(path).resolve(), help="the fairlead binary")
    parser.add_argument("--only", type=lambda text: text.split(","), metavar="SCENARIO,...", help="default: all")
    parser.add_argument("--jobs", type=int, default=min(2 * os.cpu_count(), 8), help="scenarios that run at once")
    parser.add_argument("--timeout", type=int, default=45, metavar="SECONDS", help="for Fairlead to apply a change")
    parser.set_defaults(short=False, in_vm=None)
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.only or [] if name not in SCENARIOS]:
        parser.error(f"unknown scenario: {', '.join(unknown)}")
    if not os.access(arguments.binary, os.X_OK):
        parser.error(f"{arguments.binary} is not an executable file")
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if os.geteuid() != 0:
        parser.error("run this as root: it creates namespaces")
    return arguments


def build_tools(directory):
    """Fills the directory that each sandbox mounts as `lab.TOOLS_ROOT`."""
    directory.chmod(0o755)
    (directory / "bin").mkdir()
    for library, compiler in (("glibc", ["gcc"]), ("musl", ["musl-gcc", "-static"])):
        program = directory / f"bin/lookup-{library}"
        subprocess.run([*compiler, "-Wall", "-Werror", "-o", program, HERE / "lookup.c"], check=True)
    shutil.copy(HERE / "systemctl.sh", directory)
    resolved = subprocess.check_output([DEPLOY / "build/resolved.sh"], text=True).strip()
    shutil.copytree(resolved, directory / "resolved", symlinks=True)


def main():
    arguments = parse_arguments()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    started = time.monotonic()
    selected = [SCENARIOS[name] for name in dict.fromkeys(arguments.only or SCENARIOS)]
    cases = [(profile.name, mode) for profile, modes in selected for mode in modes]
    with tempfile.TemporaryDirectory(prefix="fairlead-test-dns-") as directory:
        build_tools(Path(directory))
        # Tools are keyed by the Debian release of a profile's nft, which no scenario sets.
        results = list(run_cases(cases, {None: Path(directory)}, arguments))
    failed = [result for result in results if result["failures"]]
    for result in failed:
        report.failure(result)
    print(
        f"{len(results) - len(failed)} of {len(results)} cases passed, with {sum(r['checks'] for r in results)} checks,"
        f" in {time.monotonic() - started:.0f} s"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
