"""Measures Fairlead's DNS with dnsperf, next to CoreDNS and Knot, in private network namespaces. Needs root.

Exits with 1 if an answer is wrong, stale or lost, or a figure is more than 10% worse than that of --baseline.
A missed target is only reported. See docs/benchmarks.md.
"""

import argparse
import os
import sys
import time
from functools import partial
from pathlib import Path

from deploy.bench.dns import dataset, peers, rows, short_name
from deploy.bench.dns.dns_cluster import DnsCluster
from deploy.bench.dns.measure import Load, Resolver, check_answers, measure
from deploy.bench.dns.pinned_lab import PinnedLab
from deploy.bench.lib.figures import fail_if_regressed
from deploy.bench.lib.lab import Lab, output_of
from deploy.bench.lib.usage import idle_cpu
from deploy.harness.arguments import between, check_machine, executable, list_of, new_parser
from deploy.harness.downloads import conda_program
from deploy.harness.launcher import launch
from deploy.harness.process import Process, started_processes, wait_until
from deploy.harness.system import Failure

TOOLS = ("dig", "dnsperf", "knotd", "nft", "taskset")
WARM_UP_SECONDS = 0.3
# Of CPU time per second.
IDLE_MICROS_PER_PROCESS = 40_000
UPSTREAM = ("upstream", "Knot")
# The DNS servers by place and program.
Resolvers = dict[tuple[str, str], Resolver]


def parse_arguments() -> argparse.Namespace:
    parser = new_parser(__doc__)
    add = parser.add_argument
    add("binary", type=executable, help="the fairlead binary, built in release mode")
    add("--baseline", type=executable, metavar="BINARY", help="an earlier release to compare the rows with")
    add("--rows", type=partial(list_of, rows.GROUPS), default=rows.GROUPS, help=f"default: {','.join(rows.GROUPS)}")
    add("--on", type=partial(list_of, rows.PLACES), default=rows.PLACES, help=f"default: {','.join(rows.PLACES)}")
    add("--rounds", type=partial(between, 1, 100), default=3, help="runs of each measurement (default: 3)")
    add("--seconds", type=partial(between, 1, 600), default=3, help="length of one run (default: 3)")
    add("--services", type=partial(between, 100, 100_000), default=10_000, help="default: 10000")
    add("--outstanding", type=partial(between, 1, 10_000), default=100, help="queries in flight (default: 100)")
    arguments = parser.parse_args()
    arguments.short_name = rows.SHORT_NAME in arguments.rows and "agent" in arguments.on
    arguments.rows = [row for row in rows.ROWS if row.group in arguments.rows and row.place in arguments.on]
    if not arguments.rows and not arguments.short_name:
        parser.error("--rows and --on select no measurement")
    check_machine(parser, TOOLS, "bench-dns")
    return arguments


def start_cluster(
    lab: Lab, binary: Path, prefix: str, arguments: argparse.Namespace, needed: set[tuple[str, str]]
) -> tuple[DnsCluster, Resolvers]:
    """Starts a cluster, and the agents that do not forward. Their programs' names start with `prefix`."""
    name = "old" if prefix else "new"
    cluster = DnsCluster(lab, name, binary, local_server=("server", f"{prefix}local") in needed)
    cluster.create(dataset.manifests(arguments.services))
    resolvers = {
        ("server", f"{prefix}linearizable"): cluster.follower(),
        ("server", f"{prefix}local"): cluster.local_server(),
    }
    for consistency in ("linearizable", "local"):
        if (key := ("agent", prefix + consistency)) in needed:
            resolvers[key] = cluster.add_agent(f"{name}-{consistency[:5]}", local=consistency == "local")
    return cluster, resolvers


def start_resolvers(lab: Lab, arguments: argparse.Namespace, needed: set[tuple[str, str]]) -> Resolvers:
    """Starts the cluster, and those agents and peers that the selected rows need."""
    cluster, resolvers = start_cluster(lab, arguments.binary, "", arguments, needed)
    hosts = {place: resolver.host for (place, _), resolver in reversed(resolvers.items())}
    clusters = {"": cluster}
    if arguments.baseline:
        clusters[rows.BASELINE], earlier = start_cluster(lab, arguments.baseline, rows.BASELINE, arguments, needed)
        resolvers |= earlier
    for place, host in hosts.items():
        on_node = place == "agent"
        if (place, "CoreDNS") in needed:
            resolvers[place, "CoreDNS"] = peers.start_coredns(
                lab, host, on_node, conda_program("coredns", "coredns"), cluster.kubeconfig
            )
        if (place, "Knot") in needed:
            resolvers[place, "Knot"] = peers.start_knot(lab, host, on_node, dataset.zone_file(arguments.services))
    if ("agent", "forwarding") in needed:
        host = lab.add_host("upstream")
        upstream = peers.start_knot(lab, host, False, dataset.outside_zone_file(), dataset.OUTSIDE_ZONE, 53)
        for number, (prefix, each) in enumerate(clusters.items()):
            agent = each.add_agent(f"forwarding-{number}", local=False, upstream=upstream.address)
            resolvers["agent", f"{prefix}forwarding"] = agent
        agent = resolvers["agent", "forwarding"]
        coredns = peers.start_forwarding_coredns(lab, agent.host, conda_program("coredns", "coredns"), upstream.address)
        resolvers |= {("agent", "CoreDNS forward"): coredns, UPSTREAM: upstream}
    return {key: resolver for key, resolver in resolvers.items() if key in needed}


def wait_until_quiet() -> None:
    """Waits until the work that follows loading, such as flushes and rule programming, has ended."""
    processes = started_processes()

    def check() -> None:
        if (used := idle_cpu({"all": processes}, 1)["all"]) > IDLE_MICROS_PER_PROCESS * len(processes):
            raise Failure(f"the idle processes use {used / 1e6:.0%} of a core")

    wait_until(check)


def benchmark(arguments: argparse.Namespace) -> None:
    started = time.monotonic()
    addresses = dataset.address_queries(arguments.services)
    loads = {
        "throughput": Load(addresses, arguments.outstanding),
        "paced": Load(addresses, arguments.outstanding, rows.RATE),
        "cached": Load(dataset.outside_queries(dataset.CACHED_NAMES), arguments.outstanding),
        "uncached": Load(dataset.outside_queries(dataset.UNCACHED_NAMES), arguments.outstanding),
        "srv-tcp": Load(dataset.srv_queries(tcp=True)),
        "srv-udp": Load(dataset.srv_queries(tcp=False)),
    }
    cases = rows.cases(arguments.rows, bool(arguments.baseline))
    lab = PinnedLab()
    print(f"loading {arguments.services:,} Services", file=sys.stderr)
    needed = {(case.place, case.program) for case in cases}
    needed |= {("agent", "forwarding"), UPSTREAM} if arguments.short_name else set()
    resolvers = start_resolvers(lab, arguments, needed)
    upstream = resolvers.pop(UPSTREAM, None)
    runs = [(case, resolvers[case.place, case.program], loads[case.load]) for case in cases]
    for _, resolver, load in runs:
        wait_until(partial(check_answers, resolver, load.queries))
    wait_until_quiet()
    for (_, program), resolver in resolvers.items():
        measure(lab, resolver, loads["cached" if "forward" in program else "throughput"], WARM_UP_SECONDS)

    results: rows.Results = {case: [] for case in cases}
    for number in range(arguments.rounds):
        print(f"round {number + 1} of {arguments.rounds}, after {time.monotonic() - started:.0f} s", file=sys.stderr)
        # Alternate the order, so that a machine that speeds up or slows down favours no program.
        for case, resolver, load in reversed(runs) if number % 2 else runs:
            results[case].append(measure(lab, resolver, load, arguments.seconds))
    for _, resolver, load in runs:
        check_answers(resolver, load.queries)
    short_names = []
    if upstream:
        short_names = short_name.compare(resolvers["agent", "forwarding"], upstream, arguments.rounds)
    groups: dict[str, list[Process]] = {
        "Fairlead" if program in ("linearizable", "local", "forwarding") else program: resolver.charged
        for (_, program), resolver in resolvers.items()
    }
    idle = idle_cpu(groups, arguments.seconds)

    versions = [
        output_of(arguments.binary, "--version"),
        output_of(conda_program("coredns", "coredns"), "-version"),
        output_of("knotd", "--version"),
    ]
    print(f"== DNS: {'; '.join(version.splitlines()[0] for version in versions)}; {os.cpu_count()} cores")
    print(f"{arguments.services:,} Services, median of {arguments.rounds} runs of {arguments.seconds} s")
    print(rows.table(arguments.rows, results), rows.latencies(arguments.rows, results).table(), *short_names, sep="\n")
    print(f"Fairlead's CPU time is that of all its {len(groups['Fairlead'])} processes, and includes their idle cost.")
    print(f"Idle cost in µs per query at {rows.RATE:,}/s:", end=" ")
    print(", ".join(f"{name} {used / rows.RATE:.1f}" for name, used in idle.items()))
    if any(case.place == "agent" for case in cases):
        print("In the agent rows, queries to Fairlead and to the peer pass connection tracking and DNAT.")
    print(f"No query was lost, failed or answered stale. Took {time.monotonic() - started:.0f} s.")
    if arguments.baseline:
        ours = rows.own_figures(arguments.rows, results, lambda row: row.cases[0])
        table, regressed = ours.compare_with(rows.own_figures(arguments.rows, results, lambda row: row.baseline))
        print(table)
        fail_if_regressed(regressed)


if __name__ == "__main__":
    sys.exit(launch(partial(benchmark, parse_arguments()), conda="coredns"))
