"""The pod network of a case: its pods, their Services and the paths between them."""

import ipaddress
import json

from deploy.harness.cluster import state_directory
from deploy.harness.network import FAMILIES, Host, Subnet
from deploy.harness.objects import workloads_directory
from deploy.harness.sandbox import BINARY
from deploy.harness.system import wait_for
from deploy.test.hosts.case import DATABASE_PORT, INTERNET
from deploy.test.hosts.engines import CONTAINER_PORT, labels
from deploy.test.hosts.traffic import PROTOCOLS, flows, send, serve

CONDITION = "PodNetworkAvailable"


def create_network(node, *arguments, environment=()):
    command = ("network", "create", "--state-dir", state_directory(node), *arguments)
    return node.run("env", *environment, BINARY, *command)


def range_of(case, node):
    def cidrs():
        found = case.cluster.api(f"/api/v1/nodes?fieldSelector=metadata.name%3D{node.name}")["items"]
        return found and found[0].get("spec", {}).get("podCIDRs")

    wait_for(f"the ranges of {node.name}", cidrs)
    return Subnet(*cidrs())


def address_of(engine, name, network="fairlead"):
    found = json.loads(engine.cli("inspect", name).stdout)[0]["NetworkSettings"]["Networks"][network]
    return {4: found["IPAddress"], 6: found["GlobalIPv6Address"]}


class Pods:
    """`web` and `near` are on n1, and `far` is on n2. Each has a Service of its name.

    Those of n1 are containers if there is an engine. The others are network namespaces on a hand-made bridge.
    """

    def __init__(self, case, engine, *create_flags):
        self.case, self.engine, self.hosts, self._gateways = case, engine, {}, {}
        if engine:
            create_network(case.n1, engine.command[0], *create_flags)
            self.run_containers()
        else:
            self._add_namespace(case.n1, "web", 2)
            self._add_namespace(case.n1, "near", 3)
        self._add_namespace(case.n2, "far", 2)
        self.services = dict(zip(self.hosts, case.cluster.create_services(*self.hosts), strict=True))
        # A stranger on the link that knows where the pods are.
        for node in (case.n1, case.n2):
            case.lan.route("add", range_of(case, node), node.ip)

    def run_containers(self):
        for name in ("web", "near"):
            self.hosts[name] = self.engine.run_server(name, "--network=fairlead", *labels(name))
            self.hosts[name].ip = address_of(self.engine, name)

    def remove_containers(self):
        self.engine.cli("kill", "web", "near")
        self.engine.cli("rm", "--force", "web", "near")

    def replace_containers(self, meanwhile):
        """The old endpoints must be gone first, or the agent would delete the UDP flows to their addresses late."""
        self.remove_containers()
        meanwhile()
        for name in ("web", "near"):
            wait_for(f"{name} to leave", lambda name=name: not self.case.cluster.endpoints(self.services[name]))
        self.case.cluster.program_a_change()
        self.run_containers()

    def _add_namespace(self, node, name, number):
        subnet, pod = range_of(self.case, node), Host.create(name)
        if node not in self._gateways:
            node.configure("link add fairlead0 address 02:00:00:00:02:01 mtu 1420 type bridge mcast_snooping 0")
            self._gateways[node] = node.add_address("fairlead0", subnet, 1)
        node.connect(name, pod, "eth0", bridge="fairlead0")
        node.configure(f"link set {name} mtu 1420")
        pod.configure("link set eth0 mtu 1420")
        pod.add_address("eth0", subnet, number)
        pod.route("add", None, self._gateways[node])
        serve(pod, CONTAINER_PORT, name)
        ports = [{"name": protocol.lower(), "containerPort": 80, "protocol": protocol} for protocol in PROTOCOLS]
        manifest = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": {"app": name}},
            "spec": {"containers": [{"name": name, "image": name, "ports": ports}]},
            "status": {"podIP": pod.ip[4], "podIPs": [{"ip": pod.ip[family]} for family in FAMILIES]},
        }
        (workloads_directory(node) / f"{name}.json").write_text(json.dumps(manifest))
        self.hosts[name] = pod

    def direct(self, client, name):
        return flows(f"{client.name} -> {name}", client, self.hosts[name].ip, CONTAINER_PORT, name)

    def between_pods(self):
        """The paths on which a server must see its client's own address."""
        pairs = [(client, name) for own, client in self.hosts.items() for name in self.hosts if name != own]
        return [
            flow
            for client, name in pairs
            for flow in (*self.direct(client, name), *self.case.to_cluster_ip(client, self.services[name]))
        ]

    def paths(self):
        case, paths = self.case, self.between_pods()
        for name, pod in self.hosts.items():
            service = self.services[name]
            paths += case.paths(service) + case.to_cluster_ip(pod, service)
            paths += self.direct(case.n1, name) + self.direct(case.n2, name)
            for node in (case.n1, case.n2):
                paths += case.to_node_port(self.hosts["near"], node, service)
            paths += flows(f"a stranger -> {name}", case.lan, pod.ip, CONTAINER_PORT)
        return paths + flows("a pod -> the internet", self.hosts["web"], INTERNET, DATABASE_PORT, "lan")

    def expect_working(self, name, more=()):
        self.case.expect_working(name, self.paths() + list(more))
        self.expect_sources(name)

    def expect_sources(self, name):
        outcomes = send(self.between_pods()).items()
        hidden = [f"{flow}: {outcome}" for flow, outcome in outcomes if not _is_own(flow.client, outcome.source)]
        self.case.expect(f"{name}: pods see their clients", hidden)

    def expect_reason(self, name, reason):
        def problems():
            conditions = self.case.cluster.api("/api/v1/nodes/n1")["status"]["conditions"]
            found = [condition for condition in conditions if condition["type"] == CONDITION]
            return [] if [condition["reason"] for condition in found] == [reason] else [f"the condition is {found}"]

        self.case.eventually(f"{name}: {CONDITION} has the reason {reason}", problems)

    def set_transport(self, transport, device):
        self.case.cluster.cli("network", "enable", f"--transport={transport}")
        for node, pod in ((self.case.n1, "far"), (self.case.n2, "web")):
            route = ("ip", "route", "get", self.hosts[pod].ip[4])
            wait_for(device, lambda node=node, route=route: f"dev {device} " in node.run(*route).stdout)

    def finish(self):
        """Checks that the network outlasts the agents and the server, and takes the engine's part of it away."""
        case = self.case
        for agent in case.agents.values():
            agent.stop()
        if case.server.is_started:
            case.server.stop()
        case.expect_traffic("without agents and server", self.paths(), settle=False)
        case.lasting_paths = []
        if self.engine:
            self.remove_containers()
            self.engine.cli("network", "rm", "fairlead")
        else:
            case.n1.configure("link delete fairlead0")


def _is_own(host, source):
    return str(ipaddress.ip_address(source or "::")) in host.ip.values()
