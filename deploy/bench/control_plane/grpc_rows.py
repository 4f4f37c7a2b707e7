"""The rows that use gRPC: writes and the leader's hand-over next to etcd, and the fan-out to agents."""

import json
import math
import resource
import statistics
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from cluster import http_get, read_metrics
from figures import FAIRLEAD, Figure, Figures
from kubernetes_stack import Etcd
from lab import BenchError, Process, cpu_seconds, run
from objects import create, one_pod_each
from stack import Bench, FairleadStack, encode

ETCD = "etcd"
WRITE_CLIENTS = (1, 128, 512)
# Lets a restarted member catch up before the next hand-over.
REJOIN_SECONDS = 1


@dataclass(frozen=True)
class Store:
    """Three members, and what the `load` program needs to reach them."""

    flags: list[str]
    processes: list[Process]
    revision: Callable[[], float]
    # Starts the member with this index again, and waits until it serves.
    restart: Callable[[int], Process]


def start_stores(bench: Bench) -> dict[str, Store]:
    """Both run at once. The idle one uses about 1% of a core."""
    stack, etcd = FairleadStack(bench), Etcd(bench.lab)

    def restart_server(index: int) -> Process:
        process = stack.cluster.start_server(stack.cluster.hosts[index])
        bench.lab.wait_until(partial(http_get, stack.servers[index], "/readyz", stack.tls))
        return process

    def restart_etcd(index: int) -> Process:
        process = etcd.start(etcd.hosts[index])
        etcd.wait_until_healthy()
        return process

    def etcd_revision() -> float:
        return max(read_metrics(address)["etcd_debugging_mvcc_current_revision"] for address in etcd.addresses)

    ours = ["--on", "fairlead", "--servers", stack.cluster.addresses, *stack.tls_flags]
    theirs = ["--on", "etcd", "--servers", ",".join(etcd.addresses)]
    return {
        FAIRLEAD: Store(ours, stack.control_plane, stack.resource_version, restart_server),
        ETCD: Store(theirs, etcd.processes, etcd_revision, restart_etcd),
    }


def client_cpu_seconds() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


def write_once(bench: Bench, store: Store, clients: int, profile: str) -> dict[Figure, float]:
    flags = ("--op", "write", "--clients", str(clients), "--seconds", str(bench.seconds), "--json")
    with bench.profile(profile, store.processes):
        revision, server_cpu, client_cpu = store.revision(), cpu_seconds(store.processes), client_cpu_seconds()
        result = json.loads(run(bench.examples / "load", "load", *store.flags, *flags))
        server_cpu, client_cpu = cpu_seconds(store.processes) - server_cpu, client_cpu_seconds() - client_cpu
    if (changes := store.revision() - revision) < result["count"]:
        raise BenchError(f"{result['count']} writes made only {changes:.0f} revisions")
    event = f"gRPC writes, {clients} at a time"
    return {
        Figure(event, "writes per second", 0, ratio_at_least=1, better="higher"): result["count"] / result["seconds"],
        Figure(event, "p50 (ms)"): result["p50_ms"],
        Figure(event, "p99 (ms)"): result["p99_ms"],
        Figure(event, "CPU per write (µs)", 0): 1e6 * server_cpu / result["count"],
        Figure(event, "client's CPU (% of a core)", 0, better=None): 100 * client_cpu / result["seconds"],
    }


def writes(bench: Bench, figures: Figures) -> None:
    stores = start_stores(bench)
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
    pids = [str(process.child.pid) for process in store.processes]
    gap, pid = run(bench.examples / "load", "failover", *store.flags, "--pids", ",".join(pids), "--planned").split()
    index = pids.index(pid)
    store.processes[index].child.wait()
    bench.lab.processes.remove(store.processes[index])
    store.processes[index] = store.restart(index)
    return float(gap)


def handover(bench: Bench, figures: Figures, count: int) -> None:
    stores = start_stores(bench)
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
        output = run(*stack.client(*stack.simulated_agents(agents), "--changes", changes), stdin=encode([pod.flip()]))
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
