"""`fairlead expose container` for containers without labels, in each kind of network."""

import json
from collections import Counter
from collections.abc import Callable

from deploy.harness.case import differs
from deploy.harness.cluster import Agent
from deploy.harness.namespaces import cgroup
from deploy.harness.process import started_processes
from deploy.harness.sandbox import HOME
from deploy.harness.system import wait_for
from deploy.test.tools.container_engines import IMAGE, download_compose, import_image, start_docker, start_podman
from deploy.test.tools.lab import Lab, scenario
from deploy.test.tools.machine import Machine
from deploy.test.tools.scenarios.compose import load, request

FILE = "/etc/fairlead/workloads.d/shop.default.exposed.yaml"
OPTIONS = {"machines": 2, "containers": True, "recipe": True, "prepare": download_compose}


@scenario("expose-container-podman", "the same with Podman", start_engine=start_podman, **OPTIONS)
@scenario("expose-container", "a container without labels is exposed for good", start_engine=start_docker, **OPTIONS)
def expose_container(lab: Lab, start_engine: Callable[[Machine], None]) -> None:
    host = lab.machines[0]
    expect_refusal(lab, "shop-web-1 --name shop", "reaches no container engine")
    service = {"image": f"{IMAGE}:${{VERSION}}", "ports": ["8080:80", "8081:81"], "cgroup_parent": cgroup()}
    (HOME / "compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": service}}))
    for machine in lab.machines:
        start_engine(machine)
        for version in (1, 2):
            import_image(machine, version)
        machine.shell("VERSION=1 docker-compose up -d")

    expect_refusal(lab, "shop", "no container named shop; these run: shop-web-1")
    expect_refusal(lab, "shop-web-1 --name shop --port 8080", "80/TCP (on the host 8080)")
    lab.administrator_shell("fairlead expose container shop-web-1 --name shop --port 80 --probe http:/", host)
    lab.machines[1].shell("unset KUBECONFIG; fairlead expose container shop-web-1 --name shop --port 80 --probe http:/")
    expect_answers(lab, "shop", {"m1-1", "m2-1"})
    check_node_port(lab)
    check_replaced_label(lab)
    check_recreation(lab)
    check_invalid_file(lab)

    lab.administrator_shell("fairlead expose container shop-web-1 --name shop --remove", host)
    lab.cluster.program_a_change()
    expect_answers(lab, "shop", {"m2-2"})
    lab.expect("--remove deletes the file", differs(host.path(FILE).exists(), False))

    run_container(host, "on-host", "host")
    lab.administrator_shell("fairlead expose container on-host --port 81 --target-port 80", host)
    expect_answers(lab, "on-host", {"m1-1"}, 81)
    run_container(host, "hidden", "bridge")
    expect_refusal(lab, "hidden --port 80", "publishes no port")
    check_pod_network(lab, "docker" if start_engine is start_docker else "podman")


def check_node_port(lab: Lab) -> None:
    """The exposed Service's target port is a name."""
    lab.administrator_shell("fairlead expose service shop --name public --type NodePort")
    lab.cluster.program_a_change()
    node_port = lab.cluster.api("/api/v1/namespaces/default/services/public")["spec"]["ports"][0]["nodePort"]
    with lab.lan.entered():
        answers = {request(f"{lab.machines[0].address}:{node_port}") for _ in range(30)}
    lab.expect("a Service made from an exposed one reaches its pods", differs(answers, {"m1-1", "m2-1"}))


def check_replaced_label(lab: Lab) -> None:
    host, file = lab.machines[0], "/etc/fairlead/workloads.d/web.yaml"
    warning = "pod web-m1 (docker shop-web-1) needs app=web to be in default/web"

    def warning_commands() -> list[str]:
        commands = (["check"], ["why", "web"])
        return [command[0] for command in commands if warning in lab.cluster.cli(*command, check=False).output]

    lab.administrator_shell("fairlead create service clusterip web --tcp 80")
    for labels, expected in (("{tier: front}", ["check", "why"]), ("{app: web, tier: front}", [])):
        host.write(file, f"{{name: web, container: shop-web-1, ports: [80], labels: {labels}}}")
        lab.eventually(f"{labels} is named by {expected}", lambda wanted=expected: differs(warning_commands(), wanted))
    host.path(file).unlink()
    lab.eventually("a pod ends with its file", lambda: differs("web-m1" in pod_uids(lab), False))


def check_recreation(lab: Lab) -> None:
    with load(lab.machines, cluster_ip(lab, "shop")) as outcomes:
        for machine in lab.machines:
            machine.shell("VERSION=2 fairlead agent hold --container shop-web-1 -- docker-compose up -d")
    failures = Counter(outcome for outcome in outcomes if outcome not in {"m1-1", "m2-1", "m1-2", "m2-2"})
    print(f"Recreation under hold: {failures.total()} of {len(outcomes)} requests failed", flush=True)
    lab.expect("hold drains the container", [f"{count} times: {error}" for error, count in failures.items()])
    expect_answers(lab, "shop", {"m1-2", "m2-2"})

    host = lab.machines[0]
    host.shell("VERSION=2 docker-compose down")
    lab.eventually("a removed container has no pod", lambda: differs(pod_uids(lab).keys(), {"shop-exposed-m2"}))
    host.shell("VERSION=2 docker-compose up -d && fairlead agent hold --start --compose-project shop")
    expect_answers(lab, "shop", {"m1-2", "m2-2"})


def check_invalid_file(lab: Lab) -> None:
    """An agent that has never seen the file valid cannot know that it declares the container's pod."""
    host, before = lab.machines[0], pod_uids(lab)
    agent = next(process for process in started_processes() if isinstance(process, Agent) and process.host is host)
    valid = host.path(FILE).read_text()
    for state, text in (("an invalid", valid + "prot: 1\n"), ("a valid", valid)):
        host.write(FILE, text)
        host.stop(agent)
        agent.start()
        # A hold returns only once the agent has read its files and its engine.
        wait_for("the scans", lambda: host.shell("fairlead agent hold --container x", check=False).returncode == 0)
        lab.cluster.program_a_change()
        lab.expect(f"the pod outlasts an agent restart with {state} file", differs(pod_uids(lab), before))
        expect_answers(lab, "shop", {"m1-2", "m2-2"})


def check_pod_network(lab: Lab, engine: str) -> None:
    host = lab.machines[0]
    lab.administrator_shell("fairlead network enable --transport vxlan")
    lab.administrator_shell(f"fairlead network create {engine}", host)
    run_container(host, "inner", "fairlead")
    for port in (80, 81):
        lab.administrator_shell(f"fairlead expose container inner --port {port} --target-port 80", host)
        expect_answers(lab, "inner", {"m1-1"}, port)


def run_container(host: Machine, name: str, network: str) -> None:
    host.run("docker", "run", "-d", "--name", name, "--network", network, "--cgroup-parent", cgroup(), f"{IMAGE}:1")


def cluster_ip(lab: Lab, service: str) -> str:
    return lab.cluster.api(f"/api/v1/namespaces/default/services/{service}")["spec"]["clusterIP"]


def pod_uids(lab: Lab) -> dict[str, str]:
    """Returns the UID of each pod that is not terminating."""
    pods = [pod["metadata"] for pod in lab.cluster.api("/api/v1/namespaces/default/pods")["items"]]
    return {pod["name"]: pod["uid"] for pod in pods if "deletionTimestamp" not in pod}


def expect_answers(lab: Lab, service: str, expected: set[str], port: int = 80) -> None:
    """Does not wait, because the commands return only once every node uses the change."""
    address = f"{cluster_ip(lab, service)}:{port}"
    for client in lab.machines:
        with client.entered():
            answers = {request(address) for _ in range(30)}
        lab.expect(f"{client.name} reaches {sorted(expected)} at {service}:{port}", differs(answers, expected))


def expect_refusal(lab: Lab, arguments: str, message: str) -> None:
    host = lab.machines[0]
    before = sorted(host.path(FILE).parent.iterdir())
    result = host.shell(f"fairlead expose container {arguments}", check=False)
    is_refused = result.returncode == 1 and message in result.output
    lab.expect(f"`expose container {arguments}` says: {message}", [] if is_refused else [result.output])
    lab.expect("a refusal writes no file", differs(sorted(host.path(FILE).parent.iterdir()), before))
