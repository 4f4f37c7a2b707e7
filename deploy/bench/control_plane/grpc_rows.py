"""The rows that use gRPC: writes and the leader's hand-over next to etcd, and the fan-out to agents."""

import json
import math
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from deploy.bench.control_plane.etcd import Etcd
from deploy.bench.control_plane.objects import create, one_pod_each
from deploy.bench.control_plane.stack import Bench, FairleadStack, encode
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.bench.lib.lab import output_of
from deploy.bench.lib.usage import client_cpu_seconds, cpu_seconds, disk_counters
from deploy.harness.namespaces import WORK
from deploy.harness.process import Process, wait_until
from deploy.harness.rest import request
from deploy.harness.system import Failure

ETCD = "etcd"
ETCD_WITH_TLS = "etcd with TLS"
WRITE_CLIENTS = (1, 128, 512)
# Lets a restarted member catch up before the next hand-over.
REJOIN_SECONDS = 1


@dataclass(frozen=True)
class Store:
    """Three members, and what the `load` program needs to reach them."""

    flags: list[str]
    processes: list[Process]
    revision: Callable[[], float]
    # Waits until the member with this index serves.
    wait_for_member: Callable[[int], None]


def start_fairlead(bench: Bench) -> Store:
    stack = FairleadStack(bench)

    def wait_for_server(index: int) -> None:
        wait_until(partial(request, stack.servers[index], "/readyz", stack.tls))

    flags = ["--on", "fairlead", "--servers", ",".join(stack.cluster.grpc), *stack.tls_flags]
    return Store(flags, stack.control_plane, stack.resource_version, wait_for_server)


def start_etcd(bench: Bench, has_tls: bool) -> Store:
    etcd = Etcd(bench.lab, has_tls)
    flags = ["--on", "etcd", "--servers", ",".join(etcd.addresses), *etcd.tls_flags]
    return Store(flags, etcd.processes, etcd.revision, lambda _: etcd.wait_until_healthy())


def write_once(bench: Bench, store: Store, clients: int, profile: str) -> dict[Figure, float]:
    flags = ("--op", "write", "--clients", str(clients), "--seconds", str(bench.seconds), "--json")
    with bench.profile(profile.replace(" ", "-"), store.processes):
        revision, server_cpu, client_cpu = store.revision(), cpu_seconds(store.processes), client_cpu_seconds()
        disk_before = disk_counters(WORK)
        result = json.loads(output_of(bench.examples / "load", "load", *store.flags, *flags))
        disk = disk_counters(WORK)
        server_cpu, client_cpu = cpu_seconds(store.processes) - server_cpu, client_cpu_seconds() - client_cpu
    if (changes := store.revision() - revision) < result["count"]:
        raise Failure(f"{result['count']} writes made only {changes:.0f} revisions")
    event = f"gRPC writes, {clients} at a time"
    values = {
        Figure(event, "writes per second", 0, ratio_at_least=1, better="higher"): result["count"] / result["seconds"],
        Figure(event, "p50 (ms)"): result["p50_ms"],
        Figure(event, "p99 (ms)"): result["p99_ms"],
        Figure(event, "CPU per write (µs)", 0): 1e6 * server_cpu / result["count"],
        Figure(event, "client's CPU (% of a core)", 0, better=None): 100 * client_cpu / result["seconds"],
    }
    if disk and disk_before:
        # The counters include other programs, so a baseline is not compared with them.
        flushes, written_kib = disk.flushes - disk_before.flushes, disk.written_kib - disk_before.written_kib
        values[Figure(event, "disk flushes per write", better=None)] = flushes / result["count"]
        values[Figure(event, "written to disk per write (KiB)", 1, better=None)] = written_kib / result["count"]
    return values


def writes(bench: Bench, figures: Figures) -> None:
    # All run at once. An idle one uses about 1% of a core. The target applies to the first that follows Fairlead.
    stores = {
        FAIRLEAD: start_fairlead(bench),
        ETCD_WITH_TLS: start_etcd(bench, has_tls=True),
        ETCD: start_etcd(bench, has_tls=False),
    }
    for number in range(bench.rounds):
        bench.announce(f"gRPC writes, round {number + 1} of {bench.rounds}")
        for clients in WRITE_CLIENTS:
            order = sorted(stores, reverse=number % 2 == 1)
            values = {name: write_once(bench, stores[name], clients, f"grpc-{name}-{clients}") for name in order}
            for figure in values[FAIRLEAD]:
                figures.add(figure, {name: values[name][figure] for name in stores})
    bench.lab.clear()


def stop_leader(bench: Bench, store: Store) -> float:
    """Returns the longest time between two writes through a follower after the leader gets SIGTERM."""
    pids = [str(process.pid) for process in store.processes]
    gap, pid = output_of(
        bench.examples / "load", "failover", *store.flags, "--pids", ",".join(pids), "--planned"
    ).split()
    index = pids.index(pid)
    store.processes[index].wait()
    store.processes[index].start()
    store.wait_for_member(index)
    return float(gap)


def handover(bench: Bench, figures: Figures, count: int) -> None:
    stores = {FAIRLEAD: start_fairlead(bench), ETCD: start_etcd(bench, has_tls=False)}
    gaps: dict[str, list[float]] = {name: [] for name in stores}
    for number in range(count):
        time.sleep(REJOIN_SECONDS)
        for name, store in stores.items():
            gaps[name].append(stop_leader(bench, store))
        bench.announce(f"hand-over {number + 1}: " + ", ".join(f"{name} {gaps[name][-1]} ms" for name in gaps))
    event = f"The leader gets SIGTERM, {count} times"
    medians = {name: statistics.median(values) for name, values in gaps.items()}
    figures.add(Figure(event, "longest gap between writes, median (ms)", 1, at_most=20), medians)
    figures.add(
        Figure(event, "the same, worst (ms)", 1, better=None), {name: max(values) for name, values in gaps.items()}
    )
    bench.lab.clear()


def fan_out(bench: Bench, figures: Figures, agents: int, changes: int) -> None:
    bench.announce(f"fan-out to {agents:,} agents")
    stack, pod = FairleadStack(bench), one_pod_each(0, 1)[0]
    stack.write([[create("Node", pod.node), pod.service.create(), pod.create_running()]])
    stack.check_endpoints([pod])
    with bench.profile("fan-out", stack.processes):
        output = output_of(
            *stack.client(*stack.simulated_agents(agents), "--changes", changes), stdin=encode([pod.flip()])
        )
    result = json.loads(output)
    latencies, deliveries = sorted(result["latencies_ms"]), agents * changes
    event = f"{changes:,} changes to {agents:,} agents"
    for figure, value in (
        (Figure(event, "write to the last agent, p50 (ms)", 1), statistics.median(latencies)),
        (Figure(event, "write to the last agent, p99 (ms)", 1, at_most=25), latencies[math.ceil(0.99 * changes) - 1]),
        (Figure(event, "write to the last agent, worst (ms)", 1, better=None), latencies[-1]),
        (Figure(event, "delta per change and agent (bytes)", 0), result["bytes"] / deliveries),
        (Figure(event, "client's CPU per change (ms)", 1, better=None), 1e3 * result["cpu_seconds"] / changes),
    ):
        figures.add(figure, {FAIRLEAD: value})
    bench.lab.clear()
