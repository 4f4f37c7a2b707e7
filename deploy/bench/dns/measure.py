"""Puts one DNS server under load, and checks its answers."""

import itertools
import json
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from deploy.bench.dns import serial_client
from deploy.bench.dns.dataset import Queries
from deploy.bench.dns.pinned_lab import PinnedLab
from deploy.bench.lib.lab import output_of
from deploy.bench.lib.usage import client_cpu_seconds, cpu_seconds
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.process import Process, require_all_running
from deploy.harness.system import Failure

CHECKED_NAMES = 200


@dataclass(frozen=True)
class Resolver:
    """A DNS server under test. Its clients run on the same host."""

    host: Host
    address: str
    port: int
    process: Process
    # The processes whose CPU time counts as the cost of a query.
    charged: list[Process]
    # Returns counters that a valid run leaves unchanged.
    invariants: Callable[[], dict[str, float]] = dict


@dataclass(frozen=True)
class Load:
    queries: Queries
    outstanding: int = 1
    rate: int | None = None


@dataclass(frozen=True)
class Totals:
    """What a client reports. Times are in seconds."""

    completed: float
    seconds: float
    latency: float
    response_bytes: float


@dataclass(frozen=True)
class Sample:
    """One run. Times are in microseconds, and a busy share of 1 is a whole core."""

    rate: float
    cpu_per_query: float
    latency: float
    response_bytes: float
    server_busy: float
    client_busy: float


def compare_answers(queries: Queries, names: list[str], output: str) -> None:
    """Raises Failure unless dig's output has the expected, current records for all `names`."""
    found: dict[str, set[str]] = {name: set() for name in names}
    if stale := re.search(r"^; EDE: .*", output, re.MULTILINE):
        raise Failure(f"an answer has an extended error: {stale[0]}")
    for name, ttl, data in re.findall(rf"^([^;\s]+)\s+(\d+)\s+IN\s+{queries.record_type}\s+(.*)", output, re.MULTILINE):
        if ttl == "0":
            raise Failure(f"the answer for {name} is stale: its TTL is 0")
        found.setdefault(name, set()).add(data)
    truncated = re.search(r"^;; flags:[^;]* tc\b", output, re.MULTILINE) is not None
    if truncated != queries.truncated:
        raise Failure(f"the TC flag is {'set' if truncated else 'not set'}")
    for name, records in found.items():
        expected = queries.answers.get(name, set())
        if not records or not records <= expected or (records != expected and not truncated):
            raise Failure(
                f"wrong answer for {name}: {len(records & expected)} of {len(expected)} records, "
                f"unexpected: {sorted(records - expected)[:3]}"
            )


def check_answers(resolver: Resolver, queries: Queries) -> None:
    """Asks for a sample of the names with dig, and compares the records."""
    names = list(itertools.islice(queries.answers, CHECKED_NAMES))
    options = [
        "+noall",
        "+comments",
        "+answer",
        "+ignore",
        "+nocookie",
        "+tries=1",
        f"+bufsize={serial_client.EDNS_SIZE}",
    ]
    options += [f"@{resolver.address}", "-p", str(resolver.port), "+tcp" if queries.tcp else "+notcp"]
    questions = [word for name in names for word in (name, queries.record_type)]
    try:
        # A server that is not up yet would make every question wait, so the first one goes alone.
        for count in sorted({1, len(names)}):
            output = output_of(*resolver.host.command("dig", "-r", *options, *questions[: 2 * count]))
            compare_answers(queries, names[:count], output)
    except Failure as error:
        raise Failure(f"{resolver.process.name}: {error}") from error


def statistic(output: str, pattern: str) -> float:
    """Returns the number that follows `pattern` in dnsperf's statistics."""
    if found := re.search(rf"^\s*{pattern}\s+([\d.]+)", output, re.MULTILINE):
        return float(found[1])
    raise Failure(f"dnsperf did not print '{pattern}':\n{output[-2000:]}")


def parse_dnsperf(output: str) -> Totals:
    """Raises Failure unless each query was answered with NOERROR."""
    sent = statistic(output, "Queries sent:")
    if lost := statistic(output, "Queries lost:"):
        raise Failure(f"{lost:.0f} of {sent:.0f} queries were lost")
    if failed := sent - statistic(output, r"Response codes:\s+NOERROR"):
        raise Failure(f"{failed:.0f} of {sent:.0f} responses were not NOERROR:\n{output[-600:]}")
    return Totals(
        completed=sent,
        seconds=statistic(output, r"Run time \(s\):"),
        latency=statistic(output, r"Average Latency \(s\):"),
        response_bytes=statistic(output, r"Average packet size:.*response"),
    )


def on_client_core(lab: PinnedLab, resolver: Resolver, seconds: float, *command: str | Path) -> str:
    pinned = resolver.host.command("taskset", "--cpu-list", str(lab.client_core), *command)
    return output_of(*pinned, seconds=seconds + 120)


def run_dnsperf(lab: PinnedLab, resolver: Resolver, load: Load, seconds: float) -> Totals:
    datafile = WORK / "queries.txt"
    datafile.write_text("".join(f"{name} {load.queries.record_type}\n" for name in load.queries.answers))
    options = ["-s", resolver.address, "-p", str(resolver.port), "-e", "-b", "1024"]
    options += ["-d", str(datafile), "-l", str(seconds), "-q", str(load.outstanding)]
    options += ["-Q", str(load.rate)] if load.rate else []
    return parse_dnsperf(on_client_core(lab, resolver, seconds, "dnsperf", *options))


def run_serial_client(lab: PinnedLab, resolver: Resolver, load: Load, seconds: float) -> Totals:
    ((name, records),) = load.queries.answers.items()
    arguments = [resolver.address, str(resolver.port), name, str(seconds)]
    arguments += ["--tcp", str(len(records))] if load.queries.tcp else []
    output = on_client_core(lab, resolver, seconds, sys.executable, serial_client.__file__, *arguments)
    return Totals(**json.loads(output))


def measure(lab: PinnedLab, resolver: Resolver, load: Load, seconds: float) -> Sample:
    def clocks() -> tuple[float, float, float]:
        return cpu_seconds(resolver.charged), cpu_seconds([resolver.process]), client_cpu_seconds()

    run_client = run_serial_client if load.queries.record_type == "SRV" else run_dnsperf
    lab.give_core_to(resolver.process)
    try:
        invariants = resolver.invariants()
        before = clocks()
        totals = run_client(lab, resolver, load, seconds)
        charged, server, client = (end - start for start, end in zip(before, clocks(), strict=True))
        if (after := resolver.invariants()) != invariants:
            raise Failure(f"counters changed during the run, from {invariants} to {after}")
    except Failure as error:
        require_all_running()
        raise Failure(f"{resolver.process.name}: {error}") from error
    return Sample(
        rate=totals.completed / totals.seconds,
        cpu_per_query=1e6 * charged / totals.completed,
        latency=1e6 * totals.latency,
        response_bytes=totals.response_bytes,
        server_busy=server / totals.seconds,
        client_busy=client / totals.seconds,
    )
