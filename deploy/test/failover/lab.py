"""The hosts of one scenario, and the checks that scenarios share.

lan       10.0.0.1      switch, gateway and administrator
node1-3   10.0.0.11-    each has a server, an agent and a backend, and a FORWARD policy of DROP as with Docker
client    10.0.0.100    a host that is not part of the cluster
          10.0.0.200-   the address pool

A scenario can ask for another number of nodes, of which the first three have a server, and for a second network.
Every host has IPv6 too. Servers and agents use mutual TLS and the default timing, unless a scenario passes flags.
"""

import contextlib
import re
import shutil
import time
from dataclasses import dataclass

from deploy.harness.case import catching, differs
from deploy.harness.cluster import BOOTSTRAP, IS_LEADER, Agent, Cluster, Server
from deploy.harness.load import Connection, Load, backend_process, describe_failures
from deploy.harness.namespaces import WORK
from deploy.harness.network import FAMILIES, Host, Subnet, Switch, family_of, remove_all_hosts
from deploy.harness.objects import DEFAULT_NAMESPACE, SERVICE_PORT, Service, workloads_directory, write_workload
from deploy.harness.process import Process, kill_all
from deploy.harness.suite import Suite
from deploy.harness.system import Failure, poll
from deploy.test.dns.queries import dig
from deploy.test.failover.neighbours import mac_address, responders
from deploy.test.hosts.case import LAN, SERVICE_RANGE, HostCase

# The six daemons of a case react within fractions of a second.
SUITE = Suite("failover", HostCase, packages=["hosts", "failover"], cpus=1)
BACKEND_PORT = 8080
PUBLIC = Subnet("192.0.2.0/24", "2001:db8:e::/64")
HEADLESS_NAME = "headless.default.svc.cluster.local"
# With the default flags, a lease lasts at least 40 s beyond a failure.
WELL_WITHIN_GRACE_SECONDS = 30
NOT_IN_IPVS = {"ipvs": "does not depend on the data plane, and the user-mode kernel that provides IPVS is slow"}


def scenario(name, summary, excluded=None, nodes=3, **arguments):
    """Registers a function that takes a Lab and `arguments`."""
    fields = {"excluded": excluded or {}}
    return SUITE.register(name, summary, lambda function, case: function(Lab(case, nodes), **arguments), **fields)


def names(nodes):
    return {node.name for node in nodes}


@dataclass(eq=False)
class Node:
    host: Host
    backend: Process
    server: Server = None
    agent: Agent = None

    @property
    def name(self):
        return self.host.name

    @property
    def ip(self):
        return self.host.ip


class Lab:
    def __init__(self, case, nodes=3, backend_ports=(BACKEND_PORT,)):
        self.case, self.expect = case, case.expect
        case.set_resolvers("127.0.0.1")
        self.lan = Host.create("lan", current=True)
        switch = Switch(self.lan, LAN)
        self.hosts, self.add_host = switch.hosts, switch.add_host
        self.has_public_network = False
        self.client = self.add_host("client", 100)
        self.nodes = [self._add_node(f"node{number}", 10 + number, backend_ports) for number in range(1, nodes + 1)]

    # Set-up

    def add_public_network(self):
        """Connects every host's eth1 to the switch br1, at the port HOST-public."""
        switch = Switch(self.lan, PUBLIC, index=1, suffix="-public")
        self.has_public_network = True
        for number, host in enumerate(self.hosts, 10):
            switch.connect(host, number)

    def start(self, server_flags=(), agent_flags=(), without_agent=None, server_hosts=None):
        """Starts the cluster, with the Services `web` and `headless` in front of all backends."""
        service_cidr = ",".join(map(str, SERVICE_RANGE.cidr.values()))
        flags = ["--service-cidr", service_cidr, "--dns-upstream=none", *server_flags]
        hosts = server_hosts or [node.host for node in self.nodes[:3]]
        self.cluster = Cluster(self.lan, hosts, flags, families=FAMILIES, own_resolvers=True).start()
        self.case.cluster = self.cluster
        servers = {server.host: server for server in self.cluster.servers}
        for node in self.nodes:
            node.server, node.agent = servers.get(node.host), self.agent(node, agent_flags)
            node.backend.start()
            if node is not without_agent:
                node.agent.start()
        (self.web,) = self.cluster.create_services("web")
        self.create_service("headless", clusterIP="None", ipFamilyPolicy="SingleStack")
        self.require("the endpoints", lambda: differs(self.ready_endpoints(), names(self.others(without_agent))))
        self.wait_until_programmed("web")

    def remove(self):
        """Removes the processes, hosts and files, so that the sandbox can have another Lab."""
        kill_all()
        if not self.case.in_vm:
            self.lan.run("nft", "flush ruleset")
        remove_all_hosts()
        for path in [BOOTSTRAP, *WORK.glob("node*"), *WORK.glob("*.log")]:
            shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)

    def agent(self, node, flags):
        """Returns the node's agent, not yet started."""
        flags = ["--node-ip", ",".join(node.ip.values()), "--dns-upstream=none", *flags]
        return Agent(self.cluster, node.host, self.case.mode, *flags, with_metrics=True)

    def create_service(self, name, annotations=None, **spec):
        """Creates a TCP Service, by default dual-stack and for all backends. Returns the stored object."""
        defaults = {
            "selector": {"app": "web"},
            "ports": [{"name": "tcp", "port": SERVICE_PORT, "targetPort": "tcp"}],
            "ipFamilyPolicy": "RequireDualStack",
        }
        metadata = {"name": name, "annotations": annotations or {}}
        manifest = {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": defaults | spec}
        return self.cluster.api(f"{DEFAULT_NAMESPACE}/services", manifest)

    def create_pool(self, *flags, subnet=LAN):
        ranges = ",".join(f"{subnet[200][family]}-{subnet[210][family]}" for family in FAMILIES)
        self.cluster.cli("create", "addresspool", "lan", "--addresses", ranges, *flags)

    def create_load_balancer(self, name="public", **spec):
        """Returns {family: address} once each address is announced."""
        self.create_service(name, **spec | {"type": "LoadBalancer"})
        return self.wait_until_announced(name)

    def wait_until_announced(self, name="public"):
        """Returns {family: address}. An address is probed first, and replaced if another machine uses it."""

        def problems():
            service = self.get(name)
            ingress = {entry["ip"] for entry in service["status"].get("loadBalancer", {}).get("ingress", [])}
            done = len(ingress) == len(service["spec"]["ipFamilies"]) and ingress == set(self.announcers(name))
            return [] if done else [str(service["status"])]

        self.require("an address with an owner in each family", problems)
        self.wait_until_programmed(name)
        return {family_of(address): address for address in sorted(self.announcers(name), key=family_of)}

    def create_load_balancer_on(self, owner, subnet=LAN, **spec):
        """Creates the pool and the Service `public`, whose addresses `owner` has and any other node may take."""
        self.select(owner)
        self.create_pool("--node-selector=edge=true", subnet=subnet)
        addresses = self.create_load_balancer(**spec)
        self.select(*self.others(owner))
        self.wait_until_programmed("public")
        return addresses

    def select(self, *nodes):
        """Gives nodes the label edge=true."""
        for node in nodes:
            self.cluster.cli("label", "node", node.name, "edge=true")

    def keep_backends(self, *nodes):
        """Removes the other nodes' pods."""
        for node in set(self.nodes) - set(nodes):
            (workloads_directory(node.host) / "web.json").unlink()
        self.require("the endpoints", lambda: differs(self.ready_endpoints(), names(nodes)))
        self.wait_until_programmed("web")

    def wait_until_programmed(self, service):
        self.cluster.cli("wait", f"service/{service}", "--for=programmed", "--timeout=120s")

    def start_load(self, host, address, port=SERVICE_PORT):
        """Returns once connections succeed."""
        self.require(f"a connection from {host.name} to {address}", lambda: self.reach_problems(host, address, port))
        load = Load(host, address, port, rate=5 if self.case.in_vm else 40)
        load.next(5)
        return load

    def start_loads(self, host, addresses):
        return [self.start_load(host, address) for address in addresses.values()]

    # Faults

    def others(self, node):
        return [other for other in self.nodes if other is not node]

    def use_server_of(self, node):
        if node.server:
            self.cluster.use_server(node.ip[4])

    def cut(self, node, carrier=False):
        """Disconnects a node, and returns the time by which it was. With `carrier`, its own link stays up."""
        self.use_server_of(self.others(node)[0])
        self.lan.configure(f"link set {node.name} {'nomaster' if carrier else 'down'}")
        return time.monotonic()

    def reconnect(self, node):
        self.lan.configure(f"link set {node.name} master br0 up")

    @contextlib.contextmanager
    def paused(self, node):
        """Stops a host during the body, as a hypervisor does: nothing runs, and no frame passes."""
        self.use_server_of(self.others(node)[0])
        ports = {node.name: "br0"}
        if self.has_public_network:
            ports[f"{node.name}-public"] = "br1"
        processes = [process for process in (node.agent, node.server, node.backend) if process]
        self.lan.configure(*(f"link set {port} nomaster" for port in ports))
        for process in processes:
            process.freeze()
        yield
        self.lan.configure(*(f"link set {port} master {bridge}" for port, bridge in ports.items()))
        for process in processes:
            process.resume()

    def move_leader(self, node):
        """Makes the server of `node` the leader."""

        def problems():
            if self.leader() is not node:
                self.cluster.cli("operator", "transfer-leader", node.name)
            return differs(self.leader().name, node.name)

        self.require(f"{node.name} to lead", problems)

    # Observations

    def get(self, service):
        return self.cluster.api(f"{DEFAULT_NAMESPACE}/services/{service}")

    def ready_endpoints(self, service="web"):
        """Returns the names of the nodes that have a ready endpoint."""
        ready = {address for address, ready in self.cluster.endpoints(Service(service, {}, 0)) if ready}
        return {node.name for node in self.nodes if ready & set(node.ip.values())}

    def in_dns(self, server):
        """Returns the names of the nodes whose backends the headless Service resolves to."""
        addresses = dig(self.client, server.ip[4], HEADLESS_NAME, seconds=2).data
        return {node.name for node in self.nodes if node.ip[4] in addresses}

    def announcement(self, service="public"):
        """Returns the condition AddressAnnounced, or {}."""
        conditions = self.get(service)["status"].get("conditions", [])
        return next((condition for condition in conditions if condition["type"] == "AddressAnnounced"), {})

    def announcers(self, service="public"):
        """Returns {address: names of the nodes that announce it}, according to the Service's status."""
        condition = self.announcement(service)
        message = condition["message"] if condition.get("status") == "True" else ""
        parts = [part.partition(" from ") for part in message.split("; ")]
        return {address: set(re.findall(r"node\d", nodes)) for address, found, nodes in parts if found}

    def owner(self, address, service="public"):
        owners = self.announcers(service).get(address, set())
        if len(owners) != 1:
            raise Failure(f"the owners of {address} are {owners or 'none'}")
        return next(node for node in self.nodes if node.name in owners)

    def leader(self):
        for node in self.nodes:
            if node.server and node.server.is_running and node.server.metrics()[IS_LEADER]:
                return node
        raise Failure("no server leads")

    def metric(self, node, name):
        """Returns the sum of a metric's series in the node's agent."""
        if name not in (metrics := node.agent.metrics()):
            raise Failure(f"{node.name} does not export {name}")
        return metrics[name]

    def versions(self, *services):
        """Returns values that change if a Service's endpoints or owners do, even if they change back."""
        paths = [f"{DEFAULT_NAMESPACE}/{kind}/{name}" for name in services for kind in ("services", "endpoints")]
        return {path: self.cluster.api(path)["metadata"]["resourceVersion"] for path in paths}

    def events(self, name, reason=None):
        """Returns the messages of the events about an object, optionally only those with one reason."""
        events = self.cluster.api(f"/api/v1/events?fieldSelector=involvedObject.name%3D{name}")["items"]
        return [event["message"] for event in events if reason in (None, event["reason"])]

    def placement(self, service="public"):
        """Like `versions`, but ignores the successors of an address, which change as agents come and go."""
        endpoints = self.cluster.api(f"{DEFAULT_NAMESPACE}/endpoints/{service}")["metadata"]["resourceVersion"]
        return {
            "owners": self.announcers(service),
            "moves": self.events(service, "AddressMoved"),
            "endpoints": endpoints,
        }

    def reach_problems(self, host, address, port=SERVICE_PORT):
        return [] if Connection(host, address, port, connect_seconds=3).backend else ["closed without an answer"]

    def responder_problems(self, address, *nodes, bridge="br0", device="eth0", seconds=1):
        """Checks that exactly `nodes` answer ARP or NDP for the address."""
        known = {mac_address(node.host, device): node.name for node in self.nodes}
        found = responders(self.lan, bridge, address, seconds)
        return differs({known.get(mac, mac.hex(":")) for mac in found}, names(nodes))

    # Checks

    def eventually(self, name, problems, seconds=None):
        """Like Case.eventually, but errors are retried: servers come and go in these scenarios."""
        return self.expect(name, poll(lambda: catching(problems), seconds or self.case.patience))

    def require(self, what, problems):
        """Waits for a state that the rest of the scenario depends on."""
        if found := poll(lambda: catching(problems), 3 * self.case.patience):
            raise Failure("\n".join([f"timed out waiting for {what}", *found]))

    def expect_endpoints(self, name, nodes, seconds=None):
        return self.eventually(name, lambda: differs(self.ready_endpoints(), names(nodes)), seconds)

    def expect_backends(self, name, load, nodes):
        """Requires that, after a while, 30 connections in a row succeed and reach exactly the backends of `nodes`."""
        return self.eventually(name, lambda: differs({a.backend or a.error for a in load.next(30)}, names(nodes)))

    def expect_one_responder(self, name, addresses, service="public"):
        for address in addresses.values():
            self.eventually(
                f"{name}: only the owner answers for {address}",
                lambda address=address: self.responder_problems(address, self.owner(address, service)),
            )

    def expect_moved(self, name, address, former, seconds=None):
        return self.eventually(name, lambda: [f"{former.name} owns it"] * (self.owner(address) is former), seconds)

    def expect_no_failures(self, name, *loads, in_flight_until=0):
        """Stops the loads, and requires that no connection failed.

        A connection that is established through a host ends with that host. Those that were opened before
        `in_flight_until` may therefore fail, but only after connect() has succeeded.
        """
        problems = []
        for load in loads:
            load.next(20)
        for load in loads:
            load.stop()
            attempts = [a for a in load.attempts() if not (a.error and a.connected and a.started < in_flight_until)]
            self.case.requests += len(attempts)
            self.case.failed_requests += sum(bool(attempt.error) for attempt in attempts)
            problems += describe_failures(load, attempts)
        return self.expect(name, problems)

    def expect_output(self, name, texts, *command):
        """Requires that a client command prints each of `texts`, whatever its exit code."""

        def problems():
            output = self.cluster.cli(*command, check=False).output
            missing = [text for text in texts if text.lower() not in output.lower()]
            return missing and [f"missing: {missing}", *output.splitlines()]

        return self.eventually(name, problems)

    def expect_reachable_from_scratch(self, name, addresses):
        """Requires that a client without a neighbour entry gets through."""
        for address in addresses.values():
            self.client.run("ip", "neighbour", "flush", "to", address)
            self.eventually(f"{name}: {address} is reachable", lambda a=address: self.reach_problems(self.client, a))

    def _add_node(self, name, number, backend_ports):
        host = self.add_host(name, number)
        host.set_forwarding(True)
        host.set_sysctls({f"ipv4/conf/{scope}/send_redirects": 1 for scope in ("all", "eth0")})
        host.shell("iptables -P FORWARD DROP; ip6tables -P FORWARD DROP")
        # It has no readiness probe, so that only failover can take it out of service.
        write_workload(host, "web", BACKEND_PORT)
        return Node(host, backend_process(host, *backend_ports))
