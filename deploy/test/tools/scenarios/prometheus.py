"""The recipe for Prometheus, with its own commands and files."""

import json
import os
from pathlib import Path

from deploy.harness.case import differs
from deploy.harness.system import wait_for
from deploy.test.tools.container_engines import import_image, start_docker
from deploy.test.tools.lab import Lab, log_lines, scenario
from deploy.test.tools.manual import load_recipe
from deploy.test.tools.programs import add_program

# As in the recipe.
AGENT_PORT = 7491


def prepare(directory: Path) -> None:
    # Debian's build has no Kubernetes discovery.
    add_program(directory, "prometheus", "prometheus", "prometheus")


def add_node_without_metrics(lab: Lab) -> None:
    """Prometheus discovers such a node with port 0."""
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "no-metrics"}}
    lab.administrator_shell(f"echo '{json.dumps(node)}' | kubectl create -f -")
    status = {"status": {"addresses": [{"type": "InternalIP", "address": lab.n2.ip[4]}]}}
    lab.kubectl("patch", "node", "no-metrics", "--subresource=status", "--type=merge", "-p", json.dumps(status))


@scenario(
    "prometheus",
    "Prometheus finds every replica and no dead target, as in docs/recipes/prometheus.md",
    machines=1,
    containers=True,
    recipe=True,
    prepare=prepare,
)
def prometheus(lab: Lab) -> None:
    run_replicas, create_service, create_user, start_prometheus = load_recipe("prometheus")
    (machine,) = lab.machines
    os.environ["FAIRLEAD_AGENT_LISTEN_METRICS"] = f"0.0.0.0:{AGENT_PORT}"
    lab.power_off(machine)
    lab.power_on(machine)
    start_docker(machine)
    import_image(machine, 1)
    machine.shell(run_replicas)
    lab.cluster.wait_until_ready()
    wait_for("the agent", machine.answers_dns)
    lab.administrator_shell(create_service)
    lab.administrator_shell(create_user)
    add_node_without_metrics(lab)
    server = machine.start("prometheus", "sh", "-ec", start_prometheus)

    def targets() -> list[tuple[str, str, str]]:
        server.require_running()
        response = machine.run("curl", "-fsS", "--max-time", 5, "http://127.0.0.1:9090/api/v1/targets", check=False)
        active = json.loads(response.stdout)["data"]["activeTargets"] if response.returncode == 0 else []
        return sorted((target["scrapePool"], target["scrapeUrl"], target["health"]) for target in active)

    def expect_targets(name: str, *ports: int) -> None:
        jobs = [("nodes", AGENT_PORT), *((job, port) for job in ("pods", "endpoints") for port in ports)]
        expected = sorted((job, f"http://{machine.ip[4]}:{port}/metrics", "up") for job, port in jobs)
        lab.eventually(name, lambda: differs(targets(), expected))

    expect_targets("each role finds its targets, and all of them answer", 8081, 8082)
    lab.kubectl("label", "pods", "--all", "tier=front")
    machine.run("docker", "stop", "web-8081")
    expect_targets("a stopped replica leaves no target", 8082)
    machine.run("docker", "start", "web-8081")
    expect_targets("a restarted replica is found again", 8081, 8082)
    lab.expect("Prometheus logs no errors", [line for line in log_lines(server) if "level=error" in line])
