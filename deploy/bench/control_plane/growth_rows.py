"""How Fairlead's cost grows: each row compares a large cluster with a smaller or differently shaped one."""

import statistics
from dataclasses import dataclass, replace

from deploy.bench.control_plane.objects import NODE, Line, Pod, Service, create, one_pod_each
from deploy.bench.control_plane.stack import Bench, FairleadStack
from deploy.bench.lib import usage
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.harness.system import Failure

PODS_PER_SERVICE, PODS_PER_NODE = 10, 100
SINGLE_CHANGES, READINESS_CHANGES = 200, 15
# Cost counts as independent of size up to this ratio.
CONSTANT = 1.2
# Cost per write may grow this much from the smallest large Service to the largest, and still count as linear in total.
LINEAR = 1.5
CREATE_CPU, FLIP_CPU = "create: CPU per write (µs)", "readiness: CPU per write (µs)"
LATENCY = "readiness to connection (ms)"

Values = dict[str, float]


def start_stack(bench: Bench, name: str) -> FairleadStack:
    stack = FairleadStack(bench, name)
    stack.start_proxy()
    return stack


def create_other_nodes(stack: FairleadStack, pods: list[Pod]) -> None:
    """Creates the Nodes that have no agent. A pod is an endpoint only if its Node exists."""
    if names := sorted({pod.node for pod in pods if pod.node.startswith("other-")}):
        stack.write([[create("Node", name)] for name in names])


def cost_of(stack: FairleadStack, step: str, batches: list[list[Line]], clients: int | None = None) -> Values:
    """Sends the batches one after another, and returns what the servers and the agent used for each write."""
    if not (agent := stack.proxy):
        raise Failure("the agent is not running")

    def counters() -> Values:
        return {
            "disk writes per write (bytes)": usage.written_bytes(stack.control_plane),
            "agent's CPU per write (µs)": 1e6 * usage.cpu_seconds_with_children(agent),
            "sent to the agent per write (bytes)": usage.received_bytes(agent),
        }

    before = counters()
    runs = [stack.write(lines, clients=clients, profile=f"{stack.name}-{step}") for lines in batches]
    count = sum(writes.count for writes in runs)
    totals = {"CPU per write (µs)": 1e6 * sum(writes.server_cpu_seconds for writes in runs)}
    totals |= {name: value - before[name] for name, value in counters().items()}
    return {f"{step}: {name}": value / count for name, value in totals.items()}


def behind_services(bench: Bench, pod_count: int, service_count: int) -> Values:
    bench.announce(f"{pod_count:,} pods behind {service_count:,} Service(s)")
    stack = start_stack(bench, f"{'one' if service_count == 1 else 'many'}-{pod_count}")
    services = [Service(f"app-{number}") for number in range(service_count)]
    pods = [Pod(n, services[n % service_count], f"other-{n // PODS_PER_NODE}") for n in range(pod_count)]
    create_other_nodes(stack, pods)
    stack.write([[service.create()] for service in services])
    values = cost_of(stack, "create", [[[pod.create_running()] for pod in pods]])
    # All become unready before any is ready again, so that the two changes do not cancel out in one delta.
    flips = [pod.flip() for pod in pods[::2]]
    values |= cost_of(stack, "readiness", [[[flip[index]] for flip in flips] for index in (0, 1)])
    few = flips[: SINGLE_CHANGES // 2]
    values |= cost_of(stack, "one-client", [[[flip[index]] for index in (0, 1) for flip in few]], clients=1)
    values["servers' RSS (MiB)"] = usage.rss_mib(stack.control_plane)
    values["servers' peak RSS (MiB)"] = usage.peak_rss_mib(stack.control_plane)
    values["agent's RSS (MiB)"] = usage.rss_mib([stack.proxy] if stack.proxy else [])
    metrics = stack.cluster.servers[0].metrics()
    values["watch window (revisions)"] = (
        metrics["fairlead_state_revision"] - metrics["fairlead_state_compacted_revision"]
    )
    stack.check_endpoints(pods)
    bench.lab.clear()
    return values


def large_service(bench: Bench, figures: Figures, pod_counts: list[int]) -> None:
    large: dict[int, Values] = {}
    for count in pod_counts:
        services = count // PODS_PER_SERVICE
        spread, large[count] = behind_services(bench, count, services), behind_services(bench, count, 1)
        for name, value in large[count].items():
            figure = Figure(f"{count:,} pods behind one Service", name, 0, ratio_at_most=2)
            if name.startswith("watch window"):
                figure = replace(figure, ratio_at_most=None, ratio_at_least=0.5)
            figures.add(figure, {FAIRLEAD: value, f"behind {services:,}": spread[name]})
    if (smallest := min(large)) < (largest := max(large)):
        for name in (name for name in large[largest] if "CPU" in name):
            figure = Figure(f"Growth of one Service to {largest:,} pods", name, 0, ratio_at_most=LINEAR)
            figures.add(figure, {FAIRLEAD: large[largest][name], f"at {smallest:,}": large[smallest][name]})


def alternately(pods: list[Pod]) -> list[Line]:
    return [[pod.service.create(), pod.create_running()] for pod in pods]


def add_comparison(
    figures: Figures, event: str, large: Values, label: str, usual: Values, target: float | None = CONSTANT
) -> None:
    for name, value in large.items():
        figure = Figure(event, name, 1 if name == LATENCY else 0, ratio_at_most=target)
        figures.add(figure, {FAIRLEAD: value, label: usual[name]})


def services_and_pods(bench: Bench, figures: Figures, services: int) -> None:
    """Creates Services and pods alternately in two clusters of different sizes, which take turns."""
    small = services // 10
    stacks = {size: start_stack(bench, f"svc-{size}") for size in (small, services)}
    for size, stack in stacks.items():
        stack.write(alternately(one_pod_each(0, size - small // 2)))
    for number in range(bench.rounds):
        bench.announce(f"Services and pods alternately, round {number + 1} of {bench.rounds}")
        values = {}
        for size, stack in sorted(stacks.items(), reverse=number % 2 == 1):
            added = one_pod_each(size - small // 2, size + small // 2)
            writes = stack.write(alternately(added), profile=f"services-{size}")
            latencies = stack.readiness_to_connection(one_pod_each(0, 1)[0], READINESS_CHANGES, f"connection-{size}")
            values[size] = {CREATE_CPU: writes.server_micros, LATENCY: statistics.median(latencies)}
            stack.write([pod.delete_with_service() for pod in added])
        event = f"{services:,} Services, all pods on one node"
        add_comparison(figures, event, values[services], f"at {small:,}", values[small])
    bench.lab.clear()


@dataclass(frozen=True)
class Shape:
    """A cluster in which every Service has one pod."""

    services: int
    # The pods that do not fit on the real agent's node go to other nodes. With 0, all fit.
    pods_per_node: int = 0
    # Simulated agents. If there are any, they have all pods but the first.
    nodes: int = 0
    namespaces: int = 1
    ports: int = 1
    # Each watches the pods of one Service.
    watchers: int = 0

    def pod(self, number: int) -> Pod:
        service = Service(f"app-{number}", f"team-{number % self.namespaces}", self.ports)
        if self.nodes and number:
            return Pod(number, service, f"simulated-{number % self.nodes}")
        # The pods that a measurement adds go to the real agent's node.
        if self.pods_per_node and self.pods_per_node <= number < self.services:
            return Pod(number, service, f"other-{number // self.pods_per_node}")
        return Pod(number, service, NODE)

    def build(self, bench: Bench, name: str) -> FairleadStack:
        stack, pods = start_stack(bench, name), [self.pod(number) for number in range(self.services)]
        stack.write([[create("Namespace", f"team-{number}")] for number in range(self.namespaces)])
        if self.nodes:
            stack.start_background_client("agents", [], *stack.simulated_agents(self.nodes), "--stay")
        create_other_nodes(stack, pods)
        stack.write(alternately(pods))
        stack.check_endpoints(pods)
        if self.watchers:
            # The last Services, which the measured writes do not change.
            stack.start_background_client(
                "watch", [[pod.service.watch_pods()] for pod in pods[-self.watchers :]], "watch"
            )
        stack.settle()
        return stack

    def measure(self, stack: FairleadStack, profile: str) -> Values:
        count = self.services // 10
        flips = stack.write([self.pod(number).flip() for number in range(count)], True, profile=f"{profile}-readiness")
        added = [self.pod(number) for number in range(self.services, self.services + count)]
        creations = stack.write(alternately(added), profile=f"{profile}-create")
        stack.write([pod.delete_with_service() for pod in added])
        latencies = stack.readiness_to_connection(self.pod(0), READINESS_CHANGES, f"{profile}-connection")
        return {
            CREATE_CPU: creations.server_micros,
            FLIP_CPU: flips.server_micros,
            LATENCY: statistics.median(latencies),
        }


@dataclass(frozen=True)
class Dimension:
    """A field of Shape, with its usual size in a cluster of 5,000 Services."""

    field: str
    unit: str
    usual: int
    # None if one write is more work at the larger size: it has more ports, or goes to more agents.
    target: float | None = CONSTANT


DIMENSIONS = {
    "pods-per-node": Dimension("pods_per_node", "pods per node", 500),
    "nodes": Dimension("nodes", "connected nodes", 50, target=None),
    "namespaces": Dimension("namespaces", "namespaces", 100),
    "ports": Dimension("ports", "ports per Service", 1, target=None),
    "watchers": Dimension("watchers", "watchers of other pods", 100),
}


def dimension(bench: Bench, figures: Figures, row: str, services: int) -> None:
    """Runs both clusters at once, and measures them in turns. The idle one uses about 1% of a core."""
    varied = DIMENSIONS[row]
    usual = max(1, varied.usual * services // 5000)
    bench.announce(f"{usual:,} and {10 * usual:,} {varied.unit}")
    shapes = {size: Shape(services, **{varied.field: size}) for size in (usual, 10 * usual)}
    stacks = {size: shape.build(bench, f"size{size}") for size, shape in shapes.items()}
    for number in range(bench.rounds):
        order = sorted(shapes, reverse=number % 2 == 1)
        values = {size: shapes[size].measure(stacks[size], f"{row}-{size}") for size in order}
        event = f"{10 * usual:,} {varied.unit}"
        add_comparison(figures, event, values[10 * usual], f"with {usual:,}", values[usual], varied.target)
    bench.lab.clear()
