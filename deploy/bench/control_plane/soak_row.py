"""Whether memory and disk use level off: one server and one agent under constant churn."""

import time
from concurrent.futures import ThreadPoolExecutor, wait

from deploy.bench.control_plane.objects import Service, one_pod_each
from deploy.bench.control_plane.stack import Bench, FairleadStack, encode
from deploy.bench.lib import usage
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.bench.lib.lab import output_of
from deploy.harness.cluster import state_directory
from deploy.harness.process import require_all_running
from deploy.harness.system import Failure

SERVICES = 500
SAMPLE_SECONDS = 0.25
# A figure has levelled off if its peak in the last third of the run is at most this multiple of that in the middle one.
LEVEL = 1.1
# The history must be full before the middle third begins.
MIN_HISTORIES = 3
# The audit log keeps five files of 64 MiB, which a run may be too short to fill.
AUDIT_LOG, AUDIT_LOG_MIB = "audit.log*", 320

Sample = dict[str, float]


def churn(stack: FairleadStack, seconds: int) -> int:
    """Replaces all Services and pods with ones that have new names, again and again. Returns the number of writes."""
    deadline, first, count = time.monotonic() + seconds, 0, 0
    while time.monotonic() < deadline:
        pairs = zip(
            one_pod_each(first, first + SERVICES), one_pod_each(first + SERVICES, first + 2 * SERVICES), strict=True
        )
        lines = [
            [new.service.create(), new.create_running(), *new.flip(), *old.delete_with_service()] for old, new in pairs
        ]
        command = stack.client("write", "--clients", stack.bench.clients, "--after", stack.resource_version())
        output_of(*command, stdin=encode(lines))
        first, count = first + SERVICES, count + sum(map(len, lines))
    return count


def sample(stack: FairleadStack) -> Sample:
    if not (agent := stack.proxy):
        raise Failure("the agent is not running")
    require_all_running()
    data = stack.cluster.servers[0].data
    return {
        "server's RSS (MiB)": usage.rss_mib(stack.control_plane),
        "server's disk without the audit log (MiB)": usage.disk_mib(
            path for path in usage.files(data) if not path.match(AUDIT_LOG)
        ),
        "agent's RSS (MiB)": usage.rss_mib([agent]),
        "agent's disk (MiB)": usage.disk_mib(usage.files(state_directory(stack.node))),
    }


def peaks(samples: list[Sample]) -> Sample:
    return {name: max(values[name] for values in samples) for name in samples[0]}


def soak(bench: Bench, figures: Figures, seconds: int) -> None:
    bench.announce(f"one server and one agent under churn for {seconds} s")
    stack = FairleadStack(bench, "soak", servers=1)
    stack.start_proxy()
    stack.write([[pod.service.create(), pod.create_running()] for pod in one_pod_each(0, SERVICES)])
    server, first_revision, started = stack.cluster.servers[0], stack.resource_version(), time.monotonic()
    samples = []
    with ThreadPoolExecutor(1) as pool:
        churning = pool.submit(churn, stack, seconds)
        while wait([churning], SAMPLE_SECONDS).not_done:
            samples.append(sample(stack))
        rate = churning.result() / (time.monotonic() - started)
    # An agent that has stopped following would use no more memory either.
    stack.cluster.cli("apply", "--wait=programmed", "-f", "-", stdin=Service("last").create()["body"])
    metrics = server.metrics()
    revision, compacted = metrics["fairlead_state_revision"], metrics["fairlead_state_compacted_revision"]
    event = f"Churn for {seconds} s"
    figures.add(Figure(event, "writes per second", 0), {FAIRLEAD: rate})
    changes = {FAIRLEAD: revision - first_revision, "in the history": revision - compacted}
    figures.add(Figure(event, "changes", 0, ratio_at_least=MIN_HISTORIES), changes)
    audit_log = usage.disk_mib(server.data.glob(AUDIT_LOG))
    figures.add(Figure(event, "audit log at the end (MiB)", 0, at_most=AUDIT_LOG_MIB), {FAIRLEAD: audit_log})
    third = len(samples) // 3
    first, middle, last = peaks(samples[:third]), peaks(samples[third : 2 * third]), peaks(samples[2 * third :])
    for name, peak in last.items():
        figure = Figure("Peak in the last third", name, 1, ratio_at_most=LEVEL)
        figures.add(figure, {FAIRLEAD: peak, "middle third": middle[name], "first third": first[name]})
    bench.lab.clear()
