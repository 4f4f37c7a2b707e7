"""A plain host, with its own nft and with the newer ones of other Debian releases."""

import concurrent.futures
import itertools
import socket
import threading
import time

from deploy.harness.cluster import AGENT_METRICS_PORT
from deploy.harness.objects import DEFAULT_NAMESPACE, SERVICE_PORT, service_manifest, write_workload
from deploy.harness.suite import NO_NFTABLES
from deploy.harness.system import Failure
from deploy.test.hosts.case import INNER
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.traffic import flows, listen, send

NFTABLES_ONLY = {"iptables": "this data plane does not program rules with nft", **NO_NFTABLES}
IPTABLES_ONLY = dict.fromkeys(("nftables", "ipvs"), "this data plane looks addresses up in a map")
BACKENDS = [f"sticky-{number}" for number in range(8)]


@profile("idle-sync", "a change on the host that needs no new rules", excluded=NFTABLES_ONLY)
def idle_sync(case):
    """The alert FairleadSyncStuck compares these two times."""
    case.build()
    case.start(case.ordinary_flows(), f"--listen-metrics=0.0.0.0:{AGENT_METRICS_PORT}")
    case.cluster.program_a_change()
    # The conditions that the agent reports after its start would cause further syncs.
    time.sleep(5)
    case.n1.configure("link add spare up type bridge")
    time.sleep(2)

    def problems():
        metrics = case.agents[case.n1].metrics()
        queued = metrics["kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds"]
        synced = metrics["kubeproxy_sync_proxy_rules_last_timestamp_seconds"]
        return [f"queued at {queued}, but last synced at {synced}"] if queued > synced else []

    case.eventually("no update is pending", problems)
    case.n1.configure("link delete spare")


@profile("plain", "no firewall; connectivity test with a backend that never accepts")
def plain(case):
    case.build()
    case.start(case.ordinary_flows())
    paths = case.standard_services()
    paths += case.to_cluster_ip(case.inner, case.local) + case.to_cluster_ip(case.inner, case.remote)
    case.expect_working("Service traffic", paths)
    case.expect_exit("connectivity test exits 0", 0, "connectivity", "test", "local", "remote")

    # The kernel completes handshakes for this socket, but no request is ever read.
    with listen(case.n1, 8082):
        write_workload(case.n1, "stuck", 8082)
        ports = [{"port": SERVICE_PORT, "targetPort": "tcp"}]
        (stuck,) = case.cluster.create_services("stuck", ports=ports)
        case.eventually("the backend is registered", lambda: [] if case.cluster.endpoints(stuck) else ["no endpoint"])
        case.cluster.program_a_change()
        # The test completes no connection itself, so it needs a client's in the accept queue.
        with case.n1.socket(4, socket.SOCK_STREAM) as client:
            client.connect((case.n1.ip[4], 8082))
        result = case.cluster.cli("connectivity", "test", "stuck", check=False)
        problems = [] if result.returncode == 1 else [f"exit code {result.returncode}", *result.output.splitlines()]
        case.expect("connectivity test fails for a backend that never accepts", problems)


@profile("nft-unstable", "the same with Debian unstable's nft", excluded=NFTABLES_ONLY, nft_suite="unstable")
@profile("nft-trixie", "the same with Debian 13's nft", excluded=NFTABLES_ONLY, nft_suite="trixie")
@profile("affinity", "session affinity over a restart; dataplane diff under churn")
def affinity(case):
    case.build()
    clients = [case.inner.add_address("eth0", INNER, number) for number in range(10, 14)]
    case.start(case.ordinary_flows())
    for port, name in enumerate(BACKENDS, 9000):
        case.add_backend(case.n2, name, port, app="sticky")
    (service,) = case.cluster.create_services("sticky", sessionAffinity="ClientIP")
    case.eventually(
        "all backends are registered",
        lambda: [] if len(case.cluster.endpoints(service)) == 2 * len(BACKENDS) else ["some are missing"],
    )
    case.cluster.program_a_change()
    paths = [
        flow
        for source in clients
        for flow in flows(
            f"client {source[4]}", case.inner, service.cluster_ip, SERVICE_PORT, *BACKENDS, sources=source
        )
    ]
    case.expect_working("Service traffic", paths)
    before = send(paths)
    case.agents[case.n1].restart()
    moved = [f"{flow}: {before[flow].server}, then {now}" for flow, now in send(paths).items() if now != before[flow]]
    case.expect("clients keep their backend over an agent restart", moved)
    case.expect("dataplane diff is clean with pinned clients", drift(case, 1))

    stop = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        churning = pool.submit(churn, case.cluster, stop)
        try:
            case.expect("dataplane diff is clean under churn", drift(case, 10 if case.short or case.in_vm else 35))
        finally:
            stop.set()
        churning.result()


@profile("many-services", "shared chains are split by destination, traced and repaired", excluded=IPTABLES_ONLY)
def many_services(case):
    def range_chains():
        return [word for word in case.n1.run("iptables", "-t", "nat", "-S").stdout.split() if "-RANGE" in word]

    case.build()
    case.start(case.ordinary_flows())
    paths = case.standard_services()
    case.expect_working("a few Services", paths)
    case.expect("they have kube-proxy's layout", range_chains())

    selector = {"app": "remote"}
    case.cluster.apply([service_manifest(f"more-{number}", [4], selector=selector) for number in range(140)])
    case.cluster.program_a_change()
    for chain in ("KUBE-SERVICES", "KUBE-NODEPORTS"):
        rules = case.n1.run("iptables", "-t", "nat", "-S", chain).stdout
        case.expect(f"{chain} is split", [] if "-RANGE" in rules else ["it jumps to no chain for a range"])
    case.expect_working("many Services", paths)
    traced = case.cluster.cli("trace", "n1", "default/remote:80").stdout
    case.expect("trace finds the endpoint", [] if case.n2.ip[4] in traced else [traced])

    for chain in set(range_chains()):
        case.n1.run("iptables", "-w", "-t", "nat", "-F", chain)
    case.eventually("emptied ranges are repaired", lambda: drift(case, 1))
    case.expect_traffic("traffic after the repair", paths)


def drift(case, runs):
    results = [case.cluster.cli("dataplane", "diff", "--node=n1", check=False) for _ in range(runs)]
    failed = [result.output for result in results if result.returncode != 0]
    return [f"{len(failed)} of {runs} runs report drift:", *failed[0].splitlines()] if failed else []


def churn(cluster, stop):
    """Keeps replacing the endpoints of a Service that gets no traffic."""
    cluster.apply([service_manifest("churn", [4], type="ClusterIP", ports=[{"port": SERVICE_PORT}])])
    for generation in itertools.count():
        cluster.apply([churn_pod(number, generation) for number in range(20)])
        if stop.is_set():
            break
    if not cluster.api(f"{DEFAULT_NAMESPACE}/endpoints/churn").get("subsets"):
        raise Failure("the churn produced no endpoints")


def churn_pod(number, generation):
    ready = (number + generation) % 2 == 0
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"churn-{number}", "labels": {"app": "churn"}},
        "spec": {"containers": [{"name": "main", "image": "none"}]},
        "status": {
            "phase": "Running",
            "podIP": f"10.244.0.{number + 1}",
            "conditions": [{"type": "Ready", "status": str(ready)}],
        },
    }
