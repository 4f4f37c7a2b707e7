"""A machine outside the cluster stays a backend while the node that declares it is drained, and after it is lost."""

from deploy.harness.case import differs
from deploy.harness.load import Connection, backend_process
from deploy.harness.objects import SERVICE_PORT, write_workload
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, scenario
from deploy.test.failover.scenarios.endpoints import SHORT_LEASE
from deploy.test.failover.scenarios.returns import boot_with_new_id

# The delay lets the drain come before the second node's first probe, and a booted agent connect before its own.
PROBE = {"tcpSocket": {"port": BACKEND_PORT}, "periodSeconds": 1, "failureThreshold": 1, "initialDelaySeconds": 3}


def ready_reason(lab, node):
    conditions = lab.cluster.api(f"/api/v1/nodes/{node.name}")["status"]["conditions"]
    return next(condition["reason"] for condition in conditions if condition["type"] == "Ready")


def pod_uid(lab, node):
    return lab.cluster.api(f"/api/v1/namespaces/default/pods/db-{node.name}")["metadata"]["uid"]


def ready_pods(lab):
    subsets = lab.cluster.api("/api/v1/namespaces/default/endpoints/db").get("subsets", [])
    return [address["targetRef"]["name"] for subset in subsets for address in subset.get("addresses", [])]


@scenario("outside-machine-twice", "the same, where a second node has the file too", NOT_IN_IPVS, has_second=True)
@scenario("outside-machine", "the node that declares a machine is drained, lost and booted", has_second=False)
def outside_machine(lab, has_second):
    client, second, declaring = lab.nodes
    machine = lab.add_host("machine", 50)
    backend = backend_process(machine, BACKEND_PORT).start()

    def declare(node):
        write_workload(node.host, "db", BACKEND_PORT, address=machine.ip[4], readinessProbe=PROBE)

    declare(declaring)
    lab.start(agent_flags=SHORT_LEASE)
    address = lab.create_service("db", selector={"app": "db"}, ipFamilyPolicy="SingleStack")["spec"]["clusterIP"]
    lab.require("the endpoint", lambda: differs(ready_pods(lab), [f"db-{declaring.name}"]))
    if has_second:
        declare(second)
        lab.expect_output("the second pod waits", ["takes over"], "describe", "pod", f"db-{second.name}")
        lab.wait_until_programmed("db")
        why = lab.cluster.cli("why", "db", check=False)
        lab.expect("why finds no fault", [why.output] * (why.returncode != 0 or "PodIPConflict" in why.output))
    load = lab.start_load(client.host, address)
    held = Connection(client.host, address, SERVICE_PORT)

    lab.cluster.cli("drain", "node", declaring.name, "--grace=1s")
    if has_second:
        lab.eventually("the second node takes over", lambda: differs(ready_pods(lab), [f"db-{second.name}"]))
    lab.cut(declaring)
    lab.eventually("the node is lost", lambda: differs(ready_reason(lab, declaring), "NodeStatusUnknown"))
    uid = pod_uid(lab, declaring)
    declaring.agent.kill()
    lab.reconnect(declaring)
    boot_with_new_id(declaring)
    lab.eventually("the node returns", lambda: differs(ready_reason(lab, declaring), "AgentReady"))
    lab.cluster.cli("drain", "node", declaring.name, "--undo")
    holder = second if has_second else declaring
    lab.eventually("the machine is ready", lambda: differs(ready_pods(lab), [f"db-{holder.name}"]))
    lab.expect("its pod outlasts the boot", differs(pod_uid(lab, declaring), uid))
    lab.expect_no_failures("no connection fails", load)
    lab.expect("an established connection stays", held.problems())

    if has_second:
        backend.stop()
        lab.eventually("the second node's probe counts", lambda: differs(ready_pods(lab), []))
