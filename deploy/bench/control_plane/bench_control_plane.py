#!/usr/bin/env python3
"""Measures the control plane next to Kubernetes and etcd, and as it grows, in private network namespaces. Needs root.

Exits with 1 if a write fails or changes nothing. A missed target is only reported. See docs/benchmarks.md.
"""

import argparse
import json
import os
import resource
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "lib"))

import growth_rows  # noqa: E402
import grpc_rows  # noqa: E402
import kubernetes_row  # noqa: E402
import soak_row  # noqa: E402
from figures import Figures  # noqa: E402
from lab import Lab, run  # noqa: E402
from launcher import between, check_machine, conda_program, executable, launch, list_of  # noqa: E402
from stack import Bench  # noqa: E402

TOOLS = ("etcd", "nft", "openssl")
GROWTH = ["large-service", "services", *growth_rows.DIMENSIONS]
ROWS = ["kubernetes", *GROWTH, "grpc", "fan-out", "handover", "soak"]


def row_names(text: str) -> list[str]:
    return [row for name in list_of([*ROWS, "growth"], text) for row in (GROWTH if name == "growth" else [name])]


def pod_counts(text: str) -> list[int]:
    return [between(100, 60_000, count) for count in text.split(",")]


def examples_directory(text: str) -> Path:
    executable(f"{text}/load")
    return executable(f"{text}/control_plane").parent


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("binary", type=executable, help="the fairlead binary, built in release mode")
    add("examples", type=examples_directory, help="the directory with the examples control_plane and load")
    add("--rows", type=row_names, default=ROWS, help=f"default: {','.join(ROWS)}; growth means {','.join(GROWTH)}")
    add("--rounds", type=partial(between, 1, 100), default=3, help="runs of each measurement (default: 3)")
    add("--seconds", type=partial(between, 1, 600), default=2, help="length of a run of writes (default: 2)")
    add("--clients", type=partial(between, 1, 256), default=64, help="REST writes in flight (default: 64)")
    add("--services", type=partial(between, 100, 20_000), default=5000, help="default: 5000")
    add("--pods", type=pod_counts, default=[5000, 20_000], help="for the row large-service (default: 5000,20000)")
    add("--agents", type=partial(between, 1, 5000), default=500, help="for the row fan-out (default: 500)")
    add("--changes", type=partial(between, 1, 10_000), default=500, help="for the row fan-out (default: 500)")
    add("--samples", type=partial(between, 1, 1000), default=9, help="of hand-overs and of readiness (default: 9)")
    add("--soak-seconds", type=partial(between, 10, 86_400), default=1200, help="for the row soak (default: 1200)")
    add("--alone", action="store_true", help="run only Fairlead in the row kubernetes")
    add("--results", type=Path, metavar="FILE", help="also write the medians as JSON, for chart.py")
    add("--profile", type=Path, metavar="DIRECTORY", help="record each measured step with perf; this distorts results")
    arguments = parser.parse_args()
    arguments.kubernetes = "kubernetes" in arguments.rows and not arguments.alone
    if arguments.results and not arguments.results.parent.is_dir():
        parser.error(f"{arguments.results.parent} is not a directory")
    check_machine(parser, [*TOOLS, *(["perf"] if arguments.profile else [])], "bench")
    return arguments


def rows(arguments: argparse.Namespace) -> dict[str, Callable[[Bench, Figures], None]]:
    services, samples = arguments.services, arguments.samples
    return {
        "kubernetes": partial(kubernetes_row.compare, services=services, changes=samples, alone=arguments.alone),
        "large-service": partial(growth_rows.large_service, pod_counts=arguments.pods),
        "services": partial(growth_rows.services_and_pods, services=services),
        **{row: partial(growth_rows.dimension, row=row, services=services) for row in growth_rows.DIMENSIONS},
        "grpc": grpc_rows.writes,
        "fan-out": partial(grpc_rows.fan_out, agents=arguments.agents, changes=arguments.changes),
        "handover": partial(grpc_rows.handover, count=samples),
        "soak": partial(soak_row.soak, seconds=arguments.soak_seconds),
    }


def benchmark(arguments: argparse.Namespace, work: Path) -> None:
    # Each simulated agent has a socket.
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    options = (arguments.rounds, arguments.seconds, arguments.clients, arguments.profile)
    bench = Bench(Lab(work), arguments.binary, arguments.examples, *options, time.monotonic())
    programs = [arguments.binary, "etcd", *([conda_program("kube-apiserver")] if arguments.kubernetes else [])]
    versions = "; ".join(run(program, "--version").splitlines()[0] for program in programs)
    print(f"== Control plane: {versions}; {os.cpu_count()} cores")
    print("Fairlead has three servers (one in the soak) with TLS and default settings; etcd has no TLS.")
    print("CPU is summed over the servers. A ratio is Fairlead's figure divided by the other.", flush=True)
    results: dict[str, object] = {}
    for name in arguments.rows:
        figures = Figures()
        rows(arguments)[name](bench, figures)
        print(f"\n{figures.table()}", flush=True)
        results |= figures.medians()
        if arguments.results:
            arguments.results.write_text(json.dumps(results, indent=2, ensure_ascii=False) + "\n")
    print(f"\nEvery counted write succeeded and changed an object. Took {time.monotonic() - bench.started:.0f} s.")


if __name__ == "__main__":
    parsed = parse_arguments()
    sys.exit(launch("bench", partial(benchmark, parsed), conda="kubernetes" if parsed.kubernetes else None))
