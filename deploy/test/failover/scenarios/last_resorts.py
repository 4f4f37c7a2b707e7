"""The last host that can serve an address does, whatever made it less fit, and although the only server is dead."""

import signal
import socket
import time

from deploy.harness.case import differs
from deploy.harness.network import Subnet
from deploy.harness.objects import write_workload
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, names, scenario
from deploy.test.failover.neighbours import mac_address, responders
from deploy.test.failover.routing import POOL, add_remote_client, next_hops, start_hook
from deploy.test.failover.scenarios.priorities import cordon

ROUTED_POOL = Subnet("203.0.113.0/24", "2001:db8:f::/64")
POLICIES = ("Cluster", "Local")
PROBE = {"tcpSocket": {"port": BACKEND_PORT}, "periodSeconds": 1, "failureThreshold": 1}
# A Routed address moves when its host is dead, and a host that was never heard takes longer to find so.
TAKEOVER_SECONDS = 30
# By then, a silent host is dead, and its successor has probed the address.
DEATH_SECONDS = 9


class Pair:
    """Two nodes with an address of each kind and traffic policy. The primary has the only server."""

    def __init__(self, lab, first_owner=0):
        self.lab = lab
        self.primary, self.survivor = lab.nodes
        self.remote = add_remote_client(lab)
        write_workload(self.survivor.host, "web", BACKEND_PORT, readinessProbe=PROBE)
        lab.start(server_hosts=[self.primary.host])
        for node in lab.nodes:
            start_hook(lab, node)
        lab.create_pool()
        for name, subnet, *flags in (("routed", ROUTED_POOL), ("floating", POOL, "--single-owner")):
            addresses = f"--addresses={subnet[200][4]}-{subnet[210][4]}"
            lab.cluster.cli("create", "addresspool", name, addresses, "--mode=Routed", *flags)
        owner = lab.nodes[first_owner]
        self.layer2 = self._create("lan", owner)
        self.routed = self._create("routed", owner, ipFamilyPolicy="SingleStack")
        self.floating = self._create("floating", owner, ipFamilyPolicy="SingleStack")
        lab.require("the hooks", lambda: self._floating_problems(owner))

    def _create(self, pool, owner, **spec):
        annotations = {"fairlead.io/address-pool": pool, "fairlead.io/preferred-nodes": owner.name}
        addresses = []
        for policy in POLICIES:
            name = f"{pool}-{policy.lower()}"
            created = self.lab.create_load_balancer(name, annotations=annotations, externalTrafficPolicy=policy, **spec)
            addresses += created.values()
        return addresses

    def kill_primary(self):
        self.lab.cut(self.primary, carrier=True)
        for process in (self.primary.agent, self.primary.server):
            process.kill()

    def revive_primary(self):
        self.lab.reconnect(self.primary)
        for process in (self.primary.server, self.primary.agent):
            process.start()
        self.lab.use_server_of(self.primary)

    def expect_served_by(self, name, node):
        lab = self.lab
        lab.eventually(f"{name}: Layer2", lambda: self._layer2_problems(node), TAKEOVER_SECONDS)
        lab.eventually(f"{name}: Routed", lambda: differs(self.exported_by(node), set(self.routed)), TAKEOVER_SECONDS)
        lab.eventually(f"{name}: floating", lambda: self._floating_problems(node), TAKEOVER_SECONDS)

    def exported_by(self, node):
        routes = node.host.run("ip", "route", "show", "table", "all", "type", "blackhole").stdout
        return set(routes.split()) & set(self.routed)

    def _layer2_problems(self, node):
        problems = []
        for address in self.layer2:
            problems += self.lab.responder_problems(address, node, seconds=0.3)
            problems += self.lab.reach_problems(self.lab.client, address)
        return problems

    def _floating_problems(self, node):
        problems = []
        for address in self.floating:
            problems += differs(next_hops(self.lab, address, 4), names([node]))
            problems += self.lab.reach_problems(self.remote, address)
        return problems


@scenario("drained-survivor", "a drained node serves while the other one is dead", nodes=2)
def drained_survivor(lab):
    pair = Pair(lab, first_owner=1)
    lab.cluster.cli("drain", "node", pair.survivor.name, "--grace=1s")
    pair.expect_served_by("the other node serves", pair.primary)
    lab.expect("the drained node exports no route", differs(pair.exported_by(pair.survivor), set()))
    # The grace period ends with a new pod, which only a server can make an endpoint.
    lab.require("the drained node's new pod", lambda: differs(len(running_pods(lab)), 2))
    lab.cluster.program_a_change()
    pair.kill_primary()
    pair.expect_served_by("the drained node takes over", pair.survivor)
    pair.revive_primary()
    pair.expect_served_by("the addresses leave it again", pair.primary)
    lab.eventually("its routes are withdrawn", lambda: differs(pair.exported_by(pair.survivor), set()))


def running_pods(lab):
    pods = lab.cluster.api("/api/v1/pods")["items"]
    return [pod for pod in pods if is_ready(pod) and "deletionTimestamp" not in pod["metadata"]]


def is_ready(pod):
    return any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))


@scenario("unready-survivor", "a cordoned node's pod recovers after the other died", nodes=2, excluded=NOT_IN_IPVS)
def unready_survivor(lab):
    pair = Pair(lab)
    pair.survivor.backend.kill()
    lab.expect_endpoints("its pod is not ready", [pair.primary])
    cordon(lab, pair.survivor, True)
    lab.cluster.program_a_change()
    pair.kill_primary()
    pair.survivor.backend.start()
    pair.expect_served_by("it takes over", pair.survivor)


@scenario("ownerless-address", "the only pod recovers after the server died", nodes=2, excluded=NOT_IN_IPVS)
def ownerless_address(lab):
    pair = Pair(lab)
    lab.keep_backends(pair.survivor)
    pair.survivor.backend.kill()
    lab.expect_endpoints("no pod is ready", [])
    lab.require("the loss of the owner", lambda: differs(lab.announcement("lan-local")["reason"], "NoEligibleNode"))
    lab.cluster.program_a_change()
    pair.kill_primary()
    pair.survivor.backend.start()
    pair.expect_served_by("its node takes over", pair.survivor)


@scenario("rebooted-survivor", "the new owner dies while the former one reboots", nodes=2, excluded=NOT_IN_IPVS)
def rebooted_survivor(lab):
    pair = Pair(lab, first_owner=1)
    pair.survivor.agent.send_signal(signal.SIGUSR1)
    pair.survivor.agent.wait(60)
    pair.survivor.host.shell("nft flush ruleset")
    pair.expect_served_by("the other node serves", pair.primary)
    pair.kill_primary()
    pair.survivor.agent.start()
    pair.expect_served_by("the former owner takes over", pair.survivor)


@scenario("conflict-survivor", "the owner dies while another machine uses the address", nodes=2, excluded=NOT_IN_IPVS)
def conflict_survivor(lab):
    primary, survivor = lab.nodes
    printer = lab.add_host("printer", 101)
    lab.start(server_hosts=[primary.host])
    address = lab.create_load_balancer_on(primary)[4]
    printer.configure(f"address add {address}/32 dev eth0")
    # Its ARP request for the gateway shows the owner that it has the address.
    printer.configure(f"route add {lab.lan.ip[4]} dev eth0 src {address}", "neighbour flush all")
    with printer.socket(4, socket.SOCK_DGRAM) as sender:
        sender.sendto(b"", (lab.lan.ip[4], 9))
    lab.require("the conflict", lambda: differs(lab.announcement()["reason"], "AddressConflict"))
    lab.cluster.program_a_change()
    lab.cut(primary, carrier=True)
    for process in (primary.agent, primary.server):
        process.kill()
    time.sleep(DEATH_SECONDS)
    answering = responders(lab.client, "eth0", address)
    lab.expect("the survivor leaves it to that machine", differs(answering, {mac_address(printer, "eth0")}))
    lab.lan.configure("link set printer down")
    lab.eventually("it answers once the machine is gone", lambda: lab.responder_problems(address, survivor))
    lab.expect_reachable_from_scratch("without the machine", {4: address})
