"""Measures `fairlead ui` in headless Chromium, next to kubectl, in private network namespaces. Needs root.

Exits with 1 if a write fails or a page does not show it. A missed target is only reported. See docs/benchmarks.md.
"""

import argparse
import os
import socket
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from deploy.bench.control_plane.objects import POD_RANGE, TARGET_PORT
from deploy.bench.control_plane.stack import Bench, FairleadStack
from deploy.bench.lib.figures import Figures
from deploy.bench.lib.lab import Lab, output_of
from deploy.bench.ui import ui_cases
from deploy.bench.ui.kubectl_peer import KUBECTL
from deploy.bench.ui.page_probe import Probe
from deploy.bench.ui.ui_timings import WRITE_CLIENTS, CaseRun, Options
from deploy.harness.arguments import between, check_machine, executable, list_of, new_parser
from deploy.harness.downloads import conda_program
from deploy.harness.launcher import launch
from deploy.harness.system import Failure
from deploy.test.ui.browser import Browser, BrowserError

TOOLS = ("chromedriver", "chromium", "nft")
ROWS = ["services", "large-service"]


def parse_arguments() -> argparse.Namespace:
    parser = new_parser(__doc__)
    add, size = parser.add_argument, partial(between, 2, 60_000)
    add("binary", type=executable, help="the fairlead binary, built in release mode")
    add("--rows", type=partial(list_of, ROWS), default=ROWS, help=f"default: {','.join(ROWS)}")
    add("--services", type=size, default=10_000, help="for the row services (default: 10000)")
    add("--endpoints", type=size, default=5000, help="for the row large-service (default: 5000)")
    add("--burst", type=size, help="readiness changes in a burst (default: a fifth of the endpoints)")
    add("--samples", type=partial(between, 1, 1000), default=7, help="of each view and change (default: 7)")
    add("--idle-seconds", type=partial(between, 1, 600), default=20, help="for idle CPU time (default: 20)")
    add("--screenshots", type=Path, metavar="DIRECTORY", help="save a PNG of each page there")
    arguments = parser.parse_args()
    arguments.burst = arguments.burst or max(1, arguments.endpoints // 5)
    if arguments.burst >= arguments.endpoints:
        parser.error("--burst must be less than --endpoints")
    if arguments.screenshots and not arguments.screenshots.is_dir():
        parser.error(f"{arguments.screenshots} is not a directory")
    check_machine(parser, TOOLS, "browser")
    return arguments


def measure(bench: Bench, case: ui_cases.Case, options: Options) -> Figures:
    stack, figures = FairleadStack(bench), Figures()
    # Without this directory, the pages would show the node as failing.
    stack.cluster.no_workloads.mkdir()
    # The pods must exist, or the agent's path probes would show their Services as failing.
    stack.node.configure(f"route add local {POD_RANGE} dev lo")
    with stack.node.entered():
        pods = socket.create_server(("", TARGET_PORT))
    stack.start_proxy()
    try:
        with pods, Browser() as browser:
            CaseRun(stack, Probe(browser), case, options, figures).run()
    except BrowserError as error:
        raise Failure(str(error)) from error
    bench.lab.clear()
    return figures


def benchmark(arguments: argparse.Namespace) -> None:
    # Nothing here runs the Rust examples, or repeats writes for a length of time.
    bench = Bench(Lab(), arguments.binary, Path(os.devnull), 1, 0, WRITE_CLIENTS, None, time.monotonic())
    # The lab's /run is private, so the browser's profile disappears with it, even after an interruption.
    tempfile.tempdir = "/run"
    commands = [(arguments.binary, "--version"), ("chromium", "--version")]
    versions = [output_of(*command).strip() for command in commands]
    versions.append(f"kubectl {output_of(conda_program(KUBECTL, KUBECTL), 'version', '--client').split()[2]}")
    print(f"== Web page: {'; '.join(versions)}; {os.cpu_count()} cores")
    print("Three servers with TLS and one agent share the cores with the browser. A timing is the median, with the")
    print("best and the worst sample; a target is met if the worst meets it.")
    print("A ratio is Fairlead's figure divided by the other.")
    cases = {
        "services": partial(ui_cases.many_services, arguments.services),
        "large-service": partial(ui_cases.large_service, arguments.endpoints, arguments.burst),
    }
    options = Options(arguments.samples, arguments.idle_seconds, arguments.screenshots)
    for name in arguments.rows:
        sys.stdout.flush()
        print(f"\n{measure(bench, cases[name](), options).table()}")
    print(f"\nEvery page showed its complete data and every change. Took {time.monotonic() - bench.started:.0f} s.")


if __name__ == "__main__":
    sys.exit(launch(partial(benchmark, parse_arguments()), conda=KUBECTL))
