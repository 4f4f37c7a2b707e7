"""A cluster with every kind of pod, for the tests of NetworkPolicies, and every way from one pod to another.

n1   units api and db, containers store and cache with published ports, web and near on the pod network
n2   units job and log, far on the pod network
"""

import ctypes
import itertools
import json
import socket
from dataclasses import dataclass, replace
from pathlib import Path

from deploy.harness.case import differs
from deploy.harness.network import FAMILIES, Subnet, family_of
from deploy.harness.objects import SERVICE_PORT, save_workload, service_manifest, workloads_directory
from deploy.harness.sandbox import BINARY
from deploy.test.hosts.case import DATABASE_PORT, INTERNET, LAN
from deploy.test.hosts.engines import CONTAINER_PORT, labels, publish
from deploy.test.hosts.pods import address_of
from deploy.test.hosts.profiles import pod_network
from deploy.test.hosts.traffic import PROTOCOLS, Flow, flows, send, serve

NAMESPACES = ("default", "two", "three")
COMPOSE = Subnet("172.30.0.0/24", "fd00:30::/64")
FOREIGN_NODE_PORT = "another node's NodePort"

# Neither the kernel nor other flows choose these.
_fixed_ports = itertools.count(61000)


class User:
    """Stands for a host in a flow. Its sockets belong to one user of that host."""

    def __init__(self, host, user_id):
        self.host, self.id, self.name = host, user_id, f"user {user_id} on {host.name}"

    def socket(self, family, kind, protocol=0):
        with self.host.entered():
            # This changes only the calling thread, and it is the ID that `meta skuid` matches.
            ctypes.CDLL(None).setfsuid(self.id)
            try:
                return socket.socket(socket.AF_INET6 if family == 6 else socket.AF_INET, kind, protocol)
            finally:
                ctypes.CDLL(None).setfsuid(0)


@dataclass
class Pod:
    namespace: str
    name: str
    node: object
    client: object
    # Where the cluster reaches it.
    addresses: dict
    outer_port: int
    # The number by which policies name that port.
    port: int
    bridge_addresses: dict | None = None
    service: dict | None = None
    has_named_ports: bool = True

    @property
    def path(self):
        return f"{self.namespace}/{self.name}-{self.node.name}"


@dataclass(frozen=True)
class Attempt:
    """`source` and `destination` are the names of pods, or outside addresses."""

    source: str
    destination: str
    port: int
    way: str
    flow: Flow


def app(name, namespace=None):
    """Returns a peer of a rule."""
    in_namespace = {"namespaceSelector": {"matchLabels": {"ns": namespace}}} if namespace else {}
    return {"podSelector": {"matchLabels": {"app": name}}, **in_namespace}


def blocked(paths):
    return [replace(flow, servers=frozenset()) for flow in paths]


def with_fixed_port(flow: Flow) -> Flow:
    """Each request of the result has the same source port, and so meets the conntrack entry of the one before."""
    return replace(flow, source_port=next(_fixed_ports))


class PolicyCluster:
    def __init__(self, case, make_engine, *network_flags):
        self.case, self.pods, self._policies = case, {}, set()
        self.network = pod_network.start(case, make_engine, *network_flags)
        self.cli, self.engine = case.cluster.cli, self.network.engine
        self.namespaces = [
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {"ns": name}}}
            for name in NAMESPACES
        ]
        case.cluster.apply(self.namespaces)
        for name, host in self.network.hosts.items():
            node = case.n2 if name == "far" else case.n1
            self.pods[name] = Pod("default", name, node, host, host.ip, CONTAINER_PORT, CONTAINER_PORT)
        self.add_unit("two", "api", case.n1, 8001)
        self.add_unit("default", "db", case.n1, 8002)
        self.add_unit("two", "job", case.n2, 8003)
        self.add_unit("three", "log", case.n2, 8004)
        if self.engine:
            self.engine.create_network("compose", COMPOSE, ipv6=True)
            self.add_published("two", "store", 18001)
            self.add_published("default", "cache", 18002)
        if case.in_vm:
            self._reduce_for_emulator()
        self._create_services()

    def add_unit(self, namespace, name, node, port):
        """Its user has the number of its port."""
        serve(node, port, name)
        ports = [{"name": protocol.lower(), "port": port, "protocol": protocol} for protocol in PROTOCOLS]
        save_workload(workloads_directory(node), name, namespace=namespace, user=str(port), ports=ports)
        self.pods[name] = Pod(namespace, name, node, User(node, port), node.ip, port, port)

    def add_published(self, namespace, name, port):
        flags = ("--network=compose", *labels(name), f"--label=fairlead.io/namespace={namespace}", *publish(port))
        host, node = self.engine.run_server(name, *flags), self.case.n1
        inner = address_of(self.engine, name, "compose")
        self.pods[name] = Pod(namespace, name, node, host, node.ip, port, CONTAINER_PORT, inner)

    def add_unpublished(self, name):
        """Starts a container that has a name and no port."""
        host = self.engine.run_server(name, "--network=compose", f"--label=fairlead.io/name={name}")
        inner = address_of(self.engine, name, "compose")
        self.pods[name] = Pod("default", name, self.case.n1, host, {}, 0, CONTAINER_PORT, inner, has_named_ports=False)

    def add_exposed(self, name, port):
        """Runs `fairlead expose` on n1. Such a pod is only a destination."""
        node, config = self.case.n1, Path("/etc/fairlead/agent.toml")
        serve(node, port, name)
        settings = {
            "server": self.case.cluster.grpc,
            "node-name": node.name,
            "state-dir": str(self.case.agents[node].state),
            "workloads-dir": str(workloads_directory(node)),
            "insecure": not self.case.cluster.tls,
        }
        self.cli("label", "--overwrite", "namespace", "default", "fairlead.io/node-services=allowed")
        config.parent.mkdir(exist_ok=True)
        config.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
        for protocol in PROTOCOLS:
            node.run(BINARY, "expose", "port", port, "--name", name, "--protocol", protocol)
        config.unlink()
        self.pods[name] = Pod("default", name, node, None, node.ip, port, port, has_named_ports=False)

    def add_routed(self, name, *flags):
        """Starts a container on the pod network. It has only the labels among `flags`."""
        host = self.engine.run_server(name, "--network=fairlead", *flags)
        addresses = address_of(self.engine, name)
        self.pods[name] = Pod("default", name, self.case.n1, host, addresses, CONTAINER_PORT, CONTAINER_PORT)

    def remove_container(self, name):
        self.engine.cli("kill", name)
        self.engine.cli("rm", "--force", name)
        return self.pods.pop(name)

    def _reduce_for_emulator(self):
        """Its one slow processor would otherwise make healthy hosts look dead."""
        self.cli("annotate", "namespace", "kube-system", "fairlead.io/failover-patience=30s")
        self.pods = {name: self.pods[name] for name in ("web", "near", "db", "job", "log")}

    def _destinations(self):
        return [pod for pod in self.pods.values() if not self.case.in_vm or pod.name in ("web", "db")]

    def _create_services(self):
        ranges = ",".join(f"{LAN[100][family]}-{LAN[120][family]}" for family in FAMILIES)
        self.cli("create", "addresspool", "lan", "--addresses", ranges)
        for number, pod in enumerate(self._destinations()):
            spec = {"type": "LoadBalancer", "selector": {"app": pod.name}, "nodePort": 31000 + number}
            manifest = service_manifest(f"to-{pod.name}", FAMILIES, **spec)
            if self.case.in_vm:
                manifest["metadata"]["annotations"] = {"fairlead.io/path-probes": "false"}
            pod.service = self.case.cluster.api(f"/api/v1/namespaces/{pod.namespace}/services", manifest)

    def direct(self, source, destination):
        """`source` is the name of a pod, or a host."""
        pod, client = self.pods[destination], self.pods[source].client if source in self.pods else source
        return flows(f"{client.name} -> {destination}", client, pod.addresses, pod.outer_port, destination)

    def _ways(self, source, pod):
        """Returns (way, addresses, port) for each way from a pod, or from outside if that is None."""
        if not pod.service:
            is_neighbour = source and source.bridge_addresses and pod.bridge_addresses
            return [("bridge", pod.bridge_addresses, pod.port) if is_neighbour else ("direct", pod.addresses, pod.port)]
        spec, ingress = pod.service["spec"], pod.service["status"]["loadBalancer"]["ingress"]
        ways = [("LoadBalancer", {family_of(entry["ip"]): entry["ip"] for entry in ingress}, SERVICE_PORT)]
        for node in (self.case.n1, self.case.n2):
            way = FOREIGN_NODE_PORT if source and node is not source.node else f"NodePort of {node.name}"
            ways.append((way, node.ip, spec["ports"][0]["nodePort"]))
        # The pod network itself keeps outside clients away from its addresses.
        if source or pod.addresses == pod.node.ip:
            ways.append(("direct", pod.addresses, pod.outer_port))
        if source:
            ways.append(("ClusterIP", dict(zip(FAMILIES, spec["clusterIPs"], strict=True)), SERVICE_PORT))
        if source and source.node is pod.node:
            is_unit = isinstance(source.client, User)
            if is_unit and isinstance(pod.client, User):
                ways.append(("loopback", {4: "127.0.0.1", 6: "::1"}, pod.port))
            if pod.bridge_addresses and (is_unit or source.bridge_addresses):
                ways.append(("bridge", pod.bridge_addresses, pod.port))
        return ways

    def all_attempts(self):
        attempts, lan = [], self.case.lan
        for pod in self._destinations():
            for source in (other for other in self.pods.values() if other is not pod and other.client):
                for way, addresses, port in self._ways(source, pod):
                    paths = flows(f"{source.name} -> {pod.name}, {way}", source.client, addresses, port, pod.name)
                    attempts += [Attempt(source.name, pod.name, pod.port, way, flow) for flow in paths]
            for outside in (lan.ip, INTERNET):
                for way, addresses, port in self._ways(None, pod):
                    name = f"{outside[4]} -> {pod.name}, {way}"
                    paths = flows(name, lan, addresses, port, pod.name, sources=outside)
                    attempts += [Attempt(flow.source, pod.name, pod.port, way, flow) for flow in paths]
                if not pod.client:
                    continue
                paths = flows(f"{pod.name} -> outside", pod.client, outside, DATABASE_PORT, "lan")
                attempts += [Attempt(pod.name, flow.address, DATABASE_PORT, "outwards", flow) for flow in paths]
        return attempts

    def working_attempts(self):
        """Returns the attempts that succeed without policies. The engines keep some of their networks apart."""
        attempts = self.all_attempts()
        is_certain = [a for a in attempts if a.source in ("job", self.case.lan.ip[4]) and "." in a.flow.address]
        self.case.expect_traffic("without policies", [attempt.flow for attempt in is_certain])
        outcomes = send([attempt.flow for attempt in attempts], self.case.answer_seconds)
        working = [attempt for attempt in attempts if attempt.flow.accepts(outcomes[attempt.flow])]
        failed = [f"{flow}: {outcome}" for flow, outcome in outcomes.items() if not flow.accepts(outcome)]
        self.case.expect("nine in ten attempts work without policies", failed * (len(failed) * 10 > len(attempts)))
        return working

    def differences(self, attempts, allows):
        """Makes each attempt once, and describes those whose outcome is not what `allows` says."""
        paths = []
        for attempt in attempts:
            if not allows(attempt):
                paths += blocked([attempt.flow])
            # There the client counts as its node, so an allowed one may be denied.
            elif attempt.way != FOREIGN_NODE_PORT:
                paths.append(attempt.flow)
        self.case.requests += len(paths)
        outcomes = send(paths, self.case.answer_seconds).items()
        wrong = [(flow, outcome) for flow, outcome in outcomes if not flow.accepts(outcome)]
        return [f"{'blocked' if flow.servers else 'LEAKED'}: {flow}: {outcome}" for flow, outcome in wrong]

    def set_policies(self, *manifests):
        """Replaces all policies, and returns the warnings. Nothing but `--wait=programmed` waits for the rules."""
        wanted = {(manifest["metadata"]["namespace"], manifest["metadata"]["name"]) for manifest in manifests}
        for namespace, name in self._policies - wanted:
            path = f"/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies/{name}"
            self.case.cluster.api(path, method="DELETE")
        self._policies = wanted
        if not manifests:
            return self.case.cluster.program_a_change()
        return self.case.cluster.apply(manifests, "--wait=programmed", "--timeout=90s").output

    def expect(self, name, paths):
        """Requires the outcomes at the first attempt."""
        self.case.expect_traffic(name, paths, settle=False)

    def denials(self, *flags):
        return json.loads(self.case.report("policy", "denials", *flags).stdout)["denials"]

    def expect_no_rules(self, name):
        tables = [line for node in self.case.agents for line in node.run("nft", "list", "tables").stdout.splitlines()]
        self.case.expect(name, [line for line in tables if "fairlead-policy" in line])

    def disturbances(self):
        """Returns the owners of the addresses, and the ejections so far."""
        services = self.case.cluster.api("/api/v1/services")["items"]
        events = self.cli("events", "--all-namespaces").stdout
        return [service["status"] for service in services], events.count("Ejected")

    def expect_undisturbed(self, before):
        self.case.expect("no address has moved, and no endpoint was ejected", differs(self.disturbances(), before))

    def finish(self):
        """Takes the engine's networks away. The policy rules stay for `agent cleanup`."""
        for agent in self.case.agents.values():
            if agent.is_started:
                agent.stop()
        if not self.engine:
            self.case.n1.configure("link delete fairlead0")
            return
        containers = self.engine.cli("ps", "--quiet").stdout.split()
        self.engine.cli("kill", *containers)
        self.engine.cli("rm", "--force", *containers)
        self.engine.cli("network", "rm", "fairlead", "compose")
