"""The hosts of one scenario, and the checks that scenarios share.

lan       10.0.0.1      switch, gateway and administrator
node1-3   10.0.0.11-    each has a server, an agent and a backend, and a FORWARD policy of DROP as with Docker
client    10.0.0.100    a host that is not part of the cluster
          10.0.0.200-   the address pool

A scenario can ask for another number of nodes, of which the first three have a server, and for a second network.
Every host has IPv6 too. Servers and agents use mutual TLS and the default timing, unless a scenario passes flags.
"""

import http.client
import re
import shutil
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from case import LAN
from catalog import profile
from cluster import DEFAULT_NAMESPACE, SERVICE_PORT, SERVICE_RANGE, Service, workloads_directory, write_workload
from daemons import BOOTSTRAP, TOKEN, Daemon, Servers
from load import Connection, Load, describe_failures
from neighbours import mac_address, responders
from network import FAMILIES, Host, Subnet, family_of
from queries import dig
from sandbox import BINARY, WORK
from system import Failure, poll, run

BACKEND = Path(__file__).resolve().with_name("backend.py")
BACKEND_PORT = 8080
PUBLIC = Subnet("192.0.2.0/24", "2001:db8:e::/64")
AGENT_METRICS_PORT, SERVER_METRICS_PORT = 7491, 7490
HEADLESS_NAME = "headless.default.svc.cluster.local"
# With the default flags, a lease lasts at least 40 s beyond a failure.
WELL_WITHIN_GRACE_SECONDS = 30
NOT_IN_IPVS = {"ipvs": "does not depend on the data plane, and the user-mode kernel that provides IPVS is slow"}


def scenario(name, summary, short=(), excluded=None, nodes=3, **arguments):
    """Registers a function that takes a Lab and `arguments`. A function may be registered several times."""

    def register(function):
        profile(name, summary, short, excluded)(lambda case: function(Lab(case, nodes), **arguments))
        return function

    return register


def differs(got, expected):
    return [] if got == expected else [f"expected {expected}", f"got {got}"]


def names(nodes):
    return {node.name for node in nodes}


@dataclass(eq=False)
class Node:
    host: Host
    backend: Daemon
    server: Daemon = None
    agent: Daemon = None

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
        self.lan.configure("link add br0 address 02:00:00:00:00:01 type bridge mcast_snooping 0")
        self.lan.add_address("br0", LAN, 1)
        self.hosts, self._links = [], ["br0"]
        self.client = self.add_host("client", 100)
        self.nodes = [self._add_node(f"node{number}", 10 + number, backend_ports) for number in range(1, nodes + 1)]

    # Set-up

    def add_host(self, name, number):
        host = Host.create(name)
        self.hosts.append(host)
        self._links.append(name)
        self.lan.connect(name, host, "eth0", bridge="br0")
        host.add_address("eth0", LAN, number)
        host.route("add", None, self.lan.ip)
        return host

    def add_public_network(self):
        """Connects every host's eth1 to the switch br1, at the port HOST-public."""
        self.lan.configure("link add br1 address 02:00:00:00:00:02 type bridge mcast_snooping 0")
        self.lan.add_address("br1", PUBLIC, 1)
        for number, host in enumerate(self.hosts, 10):
            self.lan.connect(f"{host.name}-public", host, "eth1", bridge="br1")
            host.add_address("eth1", PUBLIC, number)
        self._links += ["br1", *(f"{host.name}-public" for host in self.hosts)]

    def start(self, server_flags=(), agent_flags=(), without_agent=None, server_hosts=None):
        """Starts the cluster, with the Services `web` and `headless` in front of all backends."""
        service_cidr = ",".join(map(str, SERVICE_RANGE.cidr.values()))
        flags = ["--service-cidr", service_cidr, "--dns-upstream=none", *server_flags]
        self.cluster = Servers(self.lan, server_hosts or [node.host for node in self.nodes[:3]], flags)
        self.cluster.families = FAMILIES
        self.case.cluster = self.cluster
        self._administrator = self.cluster.command
        self.cluster.wait_until_ready()
        TOKEN.write_text(self.cluster.cli("token", "create").stdout)
        servers = {member.host: member for member in self.cluster.members}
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
        for node in self.nodes:
            for daemon in (node.agent, node.server, node.backend):
                if daemon and daemon.process:
                    daemon.process.kill()
                    daemon.process.wait()
        self.lan.run("nft", "flush ruleset")
        self.lan.configure(*(f"link delete {link}" for link in self._links))
        for host in (*self.hosts, self.lan):
            run("ip", "netns", "delete", host.name)
        for path in [BOOTSTRAP, *WORK.glob("node*"), *WORK.glob("*.log")]:
            shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)

    def agent(self, node, flags):
        """Returns the node's agent, not yet started."""
        command = ["ip", "netns", "exec", node.name, BINARY, "--server", ",".join(self.cluster.grpc), "agent"]
        command += ["--node-name", node.name, "--node-ip", ",".join(node.ip.values()), "--mode", self.case.mode]
        command += ["--state-dir", WORK / f"{node.name}-state", "--workloads-dir", workloads_directory(node.host)]
        command += ["--token-file", TOKEN, "--listen-metrics", f"{node.ip[4]}:{AGENT_METRICS_PORT}"]
        return Daemon(f"agent-{node.name}", *command, "--dns-upstream=none", *flags)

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
        """Makes the administrator use one server only."""
        self.cluster.address = node.ip[4]
        self.cluster.command = [*self._administrator, "--server", f"{node.ip[4]}:7400"]

    def cut(self, node, carrier=False):
        """Disconnects a node, and returns the time by which it was. With `carrier`, its own link stays up."""
        self.use_server_of(self.others(node)[0])
        self.lan.configure(f"link set {node.name} {'nomaster' if carrier else 'down'}")
        return time.monotonic()

    def reconnect(self, node):
        self.lan.configure(f"link set {node.name} master br0 up")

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
            running = node.server and node.server.process.poll() is None
            if running and self.metric(node, "fairlead_raft_is_leader", server=True):
                return node
        raise Failure("no server leads")

    def metric(self, node, name, server=False):
        """Returns the sum of a metric's series."""
        if server:
            connection = http.client.HTTPSConnection(
                node.ip[4], SERVER_METRICS_PORT, timeout=30, context=self.cluster._tls
            )
        else:
            connection = http.client.HTTPConnection(node.ip[4], AGENT_METRICS_PORT, timeout=30)
        try:
            with node.host.entered():
                connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        finally:
            connection.close()
        if name not in text:
            raise Failure(f"{node.name} does not export {name}")
        return sum(float(value) for value in re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.MULTILINE))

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
        command = ["ip", "netns", "exec", name, sys.executable, BACKEND, name, *backend_ports]
        return Node(host, Daemon(f"backend-{name}", *command))


def catching(problems):
    """Returns the result of `problems`, or the error that it raised."""
    try:
        return problems()
    except (Failure, OSError, http.client.HTTPException) as error:
        return str(error).splitlines() or [repr(error)]
