"""Measures the control plane and the data path next to their peers, and as they grow, in namespaces. Needs root.

Exits with 1 if a write fails or changes nothing, a healthy node is declared dead, or a figure is more than 10% worse
than that of --baseline. A missed target is only reported. See docs/benchmarks.md.
"""

import argparse
import json
import os
import resource
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from deploy.bench.control_plane import (
    counter_rows,
    data_path_row,
    growth_rows,
    grpc_rows,
    host_rules_rows,
    idle_row,
    kubernetes_row,
    overload_row,
    policy_row,
    real_node_rows,
    soak_row,
)
from deploy.bench.control_plane.stack import Bench
from deploy.bench.lib.figures import Figure, Figures, fail_if_regressed
from deploy.bench.lib.lab import Lab, output_of
from deploy.harness.arguments import between, check_machine, executable, list_of, new_parser
from deploy.harness.downloads import conda_program
from deploy.harness.launcher import launch

TOOLS = ("curl", "etcd", "haproxy", "keepalived", "nft", "openssl", "taskset")
GROWTH = ["large-service", "services", *growth_rows.DIMENSIONS]
ROWS = [
    "kubernetes",
    *GROWTH,
    "grpc",
    "fan-out",
    "handover",
    "data-path",
    "iptables",
    "firewalls",
    "counters",
    "scrape",
    "top",
    "policy",
    "policy-list",
    "burst",
    "real-nodes",
    "real-nodes-equal",
    "overload",
    "conntrack",
    "idle",
    "soak",
]
# The other rows compare Fairlead with itself, or use features that a baseline may lack.
BASELINE_ROWS = ["kubernetes", "grpc", "fan-out", "handover", "data-path", "burst"]
MODES = ["nftables", "iptables"]


def row_names(text: str) -> list[str]:
    return [row for name in list_of([*ROWS, "growth"], text) for row in (GROWTH if name == "growth" else [name])]


def counts(lowest: int, highest: int, text: str) -> list[int]:
    return [between(lowest, highest, count) for count in text.split(",")]


def examples_directory(text: str) -> Path:
    executable(f"{text}/load")
    executable(f"{text}/path_cost")
    return executable(f"{text}/control_plane").parent


def parse_arguments() -> argparse.Namespace:
    parser = new_parser(__doc__)
    add = parser.add_argument
    add("binary", type=executable, help="the fairlead binary, built in release mode")
    add("examples", type=examples_directory, help="the directory with the examples control_plane, load and path_cost")
    add("--rows", type=row_names, default=ROWS, help=f"default: {','.join(ROWS)}; growth means {','.join(GROWTH)}")
    add("--rounds", type=partial(between, 1, 100), default=3, help="runs of each measurement (default: 3)")
    add("--seconds", type=partial(between, 1, 600), default=2, help="length of a run of writes (default: 2)")
    add("--clients", type=partial(between, 1, 256), default=64, help="REST writes in flight (default: 64)")
    add("--services", type=partial(between, 100, 20_000), default=5000, help="default: 5000")
    add(
        "--pods",
        type=partial(counts, 100, 60_000),
        default=[5000, 20_000],
        help="for the row large-service (default: 5000,20000)",
    )
    add("--agents", type=partial(between, 1, 5000), default=500, help="for the row fan-out (default: 500)")
    add("--changes", type=partial(between, 1, 10_000), default=500, help="for the row fan-out (default: 500)")
    add("--samples", type=partial(between, 1, 1000), default=9, help="of hand-overs and of readiness (default: 9)")
    add("--soak-seconds", type=partial(between, 10, 86_400), default=1200, help="for the row soak (default: 1200)")
    add("--modes", type=partial(list_of, MODES), default=MODES, help="for the row data-path (default: both)")
    add("--sizes", type=partial(counts, 8, 20_000), default=[1000, 10_000], help="its Services (default: 1000,10000)")
    add("--burst-nodes", type=partial(between, 3, 700), default=100, help="for burst, top and overload (default: 100)")
    add("--trials", type=partial(between, 1, 100), default=10, help="for the row overload (default: 10)")
    add("--nodes", type=partial(counts, 3, 700), default=[25, 100, 150], help="for real-nodes (default: 25,100,150)")
    add("--baseline", type=executable, metavar="BINARY", help=f"a release to compare {','.join(BASELINE_ROWS)} with")
    add("--alone", action="store_true", help="run only Fairlead in the row kubernetes")
    add("--results", type=Path, metavar="FILE", help="also write the medians as JSON, for chart.py")
    add("--profile", type=Path, metavar="DIRECTORY", help="record each measured step with perf; this distorts results")
    arguments = parser.parse_args()
    arguments.kubernetes = "data-path" in arguments.rows or ("kubernetes" in arguments.rows and not arguments.alone)
    if arguments.results and not arguments.results.parent.is_dir():
        parser.error(f"{arguments.results.parent} is not a directory")
    check_machine(parser, [*TOOLS, *(["perf"] if arguments.profile else [])], "bench")
    return arguments


def rows(arguments: argparse.Namespace, alone: bool) -> dict[str, Callable[[Bench, Figures], None]]:
    services, samples = arguments.services, arguments.samples
    return {
        "kubernetes": partial(kubernetes_row.compare, services=services, changes=samples, alone=alone),
        "large-service": partial(growth_rows.large_service, pod_counts=arguments.pods),
        "services": partial(growth_rows.services_and_pods, services=services),
        **{row: partial(growth_rows.dimension, row=row, services=services) for row in growth_rows.DIMENSIONS},
        "grpc": grpc_rows.writes,
        "fan-out": partial(grpc_rows.fan_out, agents=arguments.agents, changes=arguments.changes),
        "handover": partial(grpc_rows.handover, count=samples),
        "data-path": partial(data_path_row.compare, modes=arguments.modes, sizes=arguments.sizes),
        "iptables": partial(host_rules_rows.iptables, sizes=arguments.sizes),
        "firewalls": host_rules_rows.firewalls,
        "counters": counter_rows.packets,
        "scrape": counter_rows.scrape,
        "top": partial(counter_rows.top, count=arguments.burst_nodes),
        "policy": policy_row.run,
        "policy-list": policy_row.time_long_list,
        "burst": partial(real_node_rows.burst, count=arguments.burst_nodes),
        "real-nodes": partial(
            real_node_rows.scale, counts=arguments.nodes, agent_niceness=real_node_rows.AGENT_NICENESS
        ),
        "real-nodes-equal": partial(real_node_rows.scale, counts=arguments.nodes, agent_niceness=0),
        "overload": partial(overload_row.lose_a_tenth, count=arguments.burst_nodes, trials=arguments.trials),
        "conntrack": overload_row.full_conntrack,
        "idle": idle_row.compare,
        "soak": partial(soak_row.soak, seconds=arguments.soak_seconds),
    }


def compare(bench: Bench, baseline: Path, row: Callable[[Bench, Figures], None], figures: Figures) -> list[Figure]:
    """Returns the figures that have regressed. If there are any, both programs run again, in case it was noise."""
    earlier, theirs = replace(bench, binary=baseline), Figures()
    bench.announce("the same with the baseline")
    row(earlier, theirs)
    if figures.compare_with(theirs)[1]:
        bench.announce("a figure is worse than the baseline's, so both run again")
        row(earlier, theirs)
        row(bench, figures)
    table, regressed = figures.compare_with(theirs)
    print(f"\n{table}", flush=True)
    return regressed


def benchmark(arguments: argparse.Namespace) -> None:
    # Each simulated agent has a socket.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    options = (arguments.rounds, arguments.seconds, arguments.clients, arguments.profile)
    bench = Bench(Lab(), arguments.binary, arguments.examples, *options, time.monotonic())
    programs = [
        arguments.binary,
        "etcd",
        *([conda_program("kubernetes", "kube-apiserver")] if arguments.kubernetes else []),
    ]
    versions = "; ".join(output_of(program, "--version").splitlines()[0] for program in programs)
    print(f"== Control plane: {versions}; {os.cpu_count()} cores")
    print("Fairlead has three servers (one in the soak) with TLS and default settings; etcd has no TLS unless noted.")
    print("CPU is summed over the servers. A ratio is Fairlead's figure divided by the other.", flush=True)
    results: dict[str, object] = {}
    regressed: list[Figure] = []
    for name in arguments.rows:
        figures = Figures()
        rows(arguments, arguments.alone)[name](bench, figures)
        print(f"\n{figures.table()}", flush=True)
        results |= figures.medians()
        if arguments.results:
            arguments.results.write_text(json.dumps(results, indent=2, ensure_ascii=False) + "\n")
        if arguments.baseline and name in BASELINE_ROWS:
            regressed += compare(bench, arguments.baseline, rows(arguments, alone=True)[name], figures)
    print(f"\nEvery counted write succeeded and changed an object. Took {time.monotonic() - bench.started:.0f} s.")
    fail_if_regressed(regressed)


if __name__ == "__main__":
    parsed = parse_arguments()
    if "idle" in parsed.rows:
        # Nothing can be downloaded in the benchmark's namespaces.
        conda_program("consul", "consul")
    sys.exit(launch(partial(benchmark, parsed), conda="kubernetes" if parsed.kubernetes else None))
