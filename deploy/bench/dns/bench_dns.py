#!/usr/bin/env python3
"""Measures Fairlead's DNS with dnsperf, next to CoreDNS and Knot, in private network namespaces. Needs root.

Exits with 1 if an answer is wrong, stale or lost. A missed target is only reported. See docs/benchmarks.md.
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

import dataset  # noqa: E402
import peers  # noqa: E402
import rows  # noqa: E402
from cluster import Cluster  # noqa: E402
from lab import BenchError, Lab, Process, run  # noqa: E402
from measure import Load, Resolver, check_answers, idle_cpu, measure  # noqa: E402

CONDA = Path(__file__).resolve().parents[2] / "build/conda.sh"
TOOLS = ("dig", "dnsperf", "ip", "knotd", "nft", "setpriv", "taskset", "unshare")
WARM_UP_SECONDS = 0.3
# The DNS servers by place and program.
Resolvers = dict[tuple[str, str], Resolver]


def executable(text: str) -> Path:
    path = Path(text).resolve()
    if not path.is_file() or not os.access(path, os.X_OK):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return path


def list_of(choices: list[str], text: str) -> list[str]:
    if unknown := [name for name in text.split(",") if name not in choices]:
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(map(repr, unknown))}; choose from {', '.join(choices)}")
    return text.split(",")


def between(lowest: int, highest: int, text: str) -> int:
    if not text.isdecimal() or not lowest <= int(text) <= highest:
        raise argparse.ArgumentTypeError(f"must be an integer from {lowest} to {highest}")
    return int(text)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("binary", type=executable, help="the fairlead binary, built in release mode")
    add("--baseline", type=executable, metavar="BINARY", help="an earlier release to compare the srv rows with")
    add("--rows", type=partial(list_of, rows.GROUPS), default=rows.GROUPS, help=f"default: {','.join(rows.GROUPS)}")
    add("--on", type=partial(list_of, rows.PLACES), default=rows.PLACES, help=f"default: {','.join(rows.PLACES)}")
    add("--rounds", type=partial(between, 1, 100), default=3, help="runs of each measurement (default: 3)")
    add("--seconds", type=partial(between, 1, 600), default=3, help="length of one run (default: 3)")
    add("--services", type=partial(between, 100, 100_000), default=10_000, help="default: 10000")
    add("--outstanding", type=partial(between, 1, 10_000), default=100, help="queries in flight (default: 100)")
    add("--work", type=Path, help=argparse.SUPPRESS)
    add("--coredns", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    selected = [row for row in rows.ROWS if row.group in arguments.rows and row.place in arguments.on]
    arguments.rows = [row for row in selected if row.peer != "baseline" or arguments.baseline]
    if not arguments.rows:
        parser.error("--rows and --on select no measurement")
    if os.geteuid() != 0:
        parser.error("run this as root: it creates namespaces")
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this needs two cores: one for the DNS server and one for dnsperf")
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        parser.error(f"not installed: {', '.join(missing)}; run deploy/build/packages.sh run bench-dns")
    return arguments


def start_resolvers(lab: Lab, arguments: argparse.Namespace, needed: set[tuple[str, str]]) -> Resolvers:
    """Starts the cluster, and those agents and peers that the selected rows need."""
    manifests = dataset.manifests(arguments.services)
    cluster = Cluster(lab, "server", arguments.binary, local_server=("server", "local") in needed)
    cluster.create(manifests)
    resolvers: Resolvers = {}
    if ("server", "baseline") in needed:
        baseline = Cluster(lab, "baseline", arguments.baseline, local_server=False)
        baseline.create(manifests)
        resolvers["server", "baseline"] = baseline.follower()
    resolvers["server", "linearizable"] = cluster.follower()
    resolvers["server", "local"] = cluster.local_server()
    hosts = {"server": resolvers["server", "linearizable"].host}
    for consistency in ("linearizable", "local"):
        if ("agent", consistency) in needed:
            resolvers["agent", consistency] = cluster.add_agent(f"a-{consistency}", local=consistency == "local")
            hosts["agent"] = resolvers["agent", consistency].host
    for place, host in hosts.items():
        on_node = place == "agent"
        if (place, "CoreDNS") in needed:
            resolvers[place, "CoreDNS"] = peers.start_coredns(lab, host, on_node, arguments.coredns, cluster.kubeconfig)
        if (place, "Knot") in needed:
            resolvers[place, "Knot"] = peers.start_knot(lab, host, on_node, dataset.zone_file(arguments.services))
    return {key: resolver for key, resolver in resolvers.items() if key in needed}


def wait_until_quiet(lab: Lab) -> None:
    """Waits until the work that follows loading, such as flushes and rule programming, has ended."""

    def check() -> None:
        if (used := idle_cpu({"all": lab.processes}, 1)["all"]) > 200_000:
            raise BenchError(f"the idle processes use {used / 1e6:.0%} of a core")

    lab.wait_until(check)


def benchmark(arguments: argparse.Namespace) -> None:
    started = time.monotonic()
    addresses = dataset.address_queries(arguments.services)
    loads = {
        "throughput": Load(addresses, arguments.outstanding),
        "paced": Load(addresses, arguments.outstanding, rows.RATE),
        "srv-tcp": Load(dataset.srv_queries(tcp=True)),
        "srv-udp": Load(dataset.srv_queries(tcp=False)),
    }
    cases = rows.cases(arguments.rows)
    lab = Lab(arguments.work)
    print(f"loading {arguments.services:,} Services", file=sys.stderr)
    resolvers = start_resolvers(lab, arguments, {(case.place, case.program) for case in cases})
    runs = [(case, resolvers[case.place, case.program], loads[case.load]) for case in cases]
    for _, resolver, load in runs:
        lab.wait_until(partial(check_answers, resolver, load.queries))
    wait_until_quiet(lab)
    for resolver in resolvers.values():
        measure(lab, resolver, loads["throughput"], WARM_UP_SECONDS)

    results: rows.Results = {case: [] for case in cases}
    for number in range(arguments.rounds):
        print(f"round {number + 1} of {arguments.rounds}, after {time.monotonic() - started:.0f} s", file=sys.stderr)
        # Alternate the order, so that a machine that speeds up or slows down favours no program.
        for case, resolver, load in reversed(runs) if number % 2 else runs:
            results[case].append(measure(lab, resolver, load, arguments.seconds))
    for _, resolver, load in runs:
        check_answers(resolver, load.queries)
    groups: dict[str, list[Process]] = {
        "Fairlead" if program in ("linearizable", "local") else program: resolver.charged
        for (_, program), resolver in resolvers.items()
    }
    idle = idle_cpu(groups, arguments.seconds)

    versions = [run(arguments.binary, "--version"), run(arguments.coredns, "-version"), run("knotd", "--version")]
    print(f"== DNS: {'; '.join(version.splitlines()[0] for version in versions)}; {os.cpu_count()} cores")
    print(f"{arguments.services:,} Services, median of {arguments.rounds} runs of {arguments.seconds} s")
    print(rows.table(arguments.rows, results))
    print(f"Fairlead's CPU time is that of all its {len(groups['Fairlead'])} processes, and includes their idle cost.")
    print(f"Idle cost in µs per query at {rows.RATE:,}/s:", end=" ")
    print(", ".join(f"{name} {used / rows.RATE:.1f}" for name, used in idle.items()))
    if any(case.place == "agent" for case in cases):
        print("In the agent rows, queries to Fairlead and to the peer pass connection tracking and DNAT.")
    print(f"No query was lost, failed or answered stale. Took {time.monotonic() - started:.0f} s.")


def run_in_namespaces() -> int:
    """Runs this program again as the first process of new namespaces. The kernel removes them when it exits."""
    coredns = Path(run(CONDA, "coredns").strip(), "bin/coredns")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("FAIRLEAD_", "OTEL_"))}
    with tempfile.TemporaryDirectory(prefix="fairlead-bench.", dir=os.environ.get("BENCH_DIR", "/var/tmp")) as work:
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        command += [sys.executable, __file__, *sys.argv[1:], "--work", work, "--coredns", str(coredns)]
        return subprocess.run(command, env=environment, check=False).returncode


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if arguments.work is None or os.getpid() != 1:
            return run_in_namespaces()
        benchmark(arguments)
    except BenchError as error:
        print(f"bench-dns: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
