#!/usr/bin/env python3
"""Measures what clients notice of failures, next to HAProxy and keepalived, in private network namespaces. Needs root.

A missed target is only reported. See docs/benchmarks.md.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "dns"))

import cost  # noqa: E402
import faults  # noqa: E402
from bench_dns import between, executable, list_of  # noqa: E402
from figures import Figures  # noqa: E402
from lab import BenchError, run  # noqa: E402
from testbed import RATE, TIMEOUT_SECONDS, Testbed  # noqa: E402

TOOLS = ("haproxy", "ip", "iptables", "keepalived", "nft", "setpriv", "unshare")
ROWS = [*faults.TRIALS, "probes", "cost"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("binary", type=executable, help="the fairlead binary, built in release mode")
    add("--rows", type=partial(list_of, ROWS), default=ROWS, help=f"default: {','.join(ROWS)}")
    add("--rounds", type=partial(between, 1, 100), default=3, help="runs of each measurement (default: 3)")
    add("--mode", choices=("nftables", "iptables"), default="nftables", help="the data plane (default: nftables)")
    add("--services", type=partial(between, 100, 40_000), default=10_000, help="for the row cost (default: 10000)")
    add("--nodes", type=partial(between, 4, 50), default=12, help="for the row probes (default: 12)")
    add("--work", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("run this as root: it creates namespaces")
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this needs two cores")
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        parser.error(f"not installed: {', '.join(missing)}; run deploy/build/packages.sh run bench-failover")
    return arguments


def benchmark(arguments: argparse.Namespace) -> None:
    started = time.monotonic()

    def announce(step: str) -> None:
        print(f"{step}, after {time.monotonic() - started:.0f} s", file=sys.stderr)

    testbed = Testbed(arguments.work, arguments.binary, arguments.mode)
    figures = Figures()
    for number in range(arguments.rounds):
        for name, trial in faults.TRIALS.items():
            if name in arguments.rows:
                announce(f"{name}, round {number + 1} of {arguments.rounds}")
                trial(testbed, figures)
    if "probes" in arguments.rows:
        announce("probes")
        cost.probe_traffic(testbed, figures, arguments.nodes, arguments.rounds)
    # Last, because its Services stay.
    if "cost" in arguments.rows:
        announce("cost")
        cost.at_scale(testbed, figures, arguments.services, arguments.rounds)

    keepalived = subprocess.run(["keepalived", "--version"], capture_output=True, text=True, check=True).stderr
    versions = [
        run(arguments.binary, "--version").split()[:2],
        run("haproxy", "-v").split()[:3],
        keepalived.split()[:2],
    ]
    print(f"== Failover: {'; '.join(map(' '.join, versions))}; mode {arguments.mode}; {os.cpu_count()} cores")
    print(
        f"Three backends, {RATE} connections/s, clients wait {TIMEOUT_SECONDS} s. Median of {arguments.rounds} rounds."
    )
    print(figures.table())
    print(f"A ratio is Fairlead's figure divided by the other. Took {time.monotonic() - started:.0f} s.")


def run_in_namespaces() -> int:
    """Runs this program again as the first process of new namespaces. The kernel removes them when it exits."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("FAIRLEAD_", "OTEL_"))}
    with tempfile.TemporaryDirectory(prefix="fairlead-bench.", dir=os.environ.get("BENCH_DIR", "/var/tmp")) as work:
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        command += [sys.executable, __file__, *sys.argv[1:], "--work", work]
        return subprocess.run(command, env=environment, check=False).returncode


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if arguments.work is None or os.getpid() != 1:
            return run_in_namespaces()
        benchmark(arguments)
    except BenchError as error:
        print(f"bench-failover: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
