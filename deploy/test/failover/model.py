"""Turns a seed into faults, and the faults into what the clients may expect. It knows nothing of the product's state.

Hosts are names here. `faults` injects what this module plans.
"""

import random
from dataclasses import dataclass

MODES = ("nftables", "iptables", "ipvs")
# One seed in this many runs in IPVS mode, whose user-mode kernel is slow. One in the second has only disturbances.
IPVS_SHARE, DISTURBED_SHARE = 20, 3
# From this seed on, the pool prefers the first owner, and with the policy Cluster all backends but one are backups.
FIRST_SEED_WITH_PRIORITIES = 1000
SEEDS_WITH_STARVATION = range(2000, 3000)
SERVERS = ("node1", "node2", "node3")
CLIENT, GATEWAY = "client", "lan"
LAN, PUBLIC = "lan", "public"
# How long a process is away in the faults that end by themselves.
TRANSIENT_SECONDS = 2

# What the design allows for recovery. The times of several faults add up.
TAKEOVER_SECONDS, EJECTION_SECONDS, BLOCKED_OWNER_SECONDS, SILENT_AGENT_SECONDS = 0.5, 1.5, 3, 13
SILENT_ENDPOINT_SECONDS = 4

# {group: (weight, variants)}
KINDS = {
    "host": (3, ("unplugged", "crashed")),
    "link": (3, ("down", "silent", "deaf", "mute")),
    "cut": (2, ("one-way", "one-way", "gateway")),
    "firewall": (4, ("forward", "replies", "ingress", "set", "echo")),
    "backend": (3, ("killed", "black-holed", "restarted")),
    "agent": (3, ("killed", "stopped", "restarted", "stalled")),
    "servers": (3, ("killed", "stopped")),
}
# These need nftables in the switch, or depend on the hooks that a packet passes.
NOT_IN_IPVS = ("silent", "deaf", "mute", "one-way", "gateway", "forward", "replies", "ingress", "set")
# What happens on an ordinary day, while nothing is broken.
DISTURBANCES = ("pause", "pause", "loss", "overload", "rate-limit", "allow-list", "slow-accept")


@dataclass(frozen=True)
class Fault:
    group: str
    variant: str
    # A cut drops what the first host sends to the second. Only "servers" and disturbances have any number.
    hosts: tuple
    network: str | None
    # Seconds since the previous fault.
    delay: float
    # The length of a pause, or the mean length of a starved host's stalls.
    seconds: float = 0

    def __str__(self):
        hosts = (" to " if self.group == "cut" else ", ").join(self.hosts)
        network = f" on {self.network}" if self.network else ""
        length = f" for {self.seconds} s" if self.seconds else ""
        return f"{f'after {self.delay} s ' if self.delay else ''}{self.group} {self.variant}: {hosts}{network}{length}"

    @property
    def transient(self):
        return self.variant in ("restarted", "stalled")

    @property
    def harmless(self):
        """Whether the fault alone leaves every packet's path as it is."""
        return self.group in ("agent", "servers") or self.variant == "echo"

    def drops(self, network, source, destination):
        """Whether the fault drops the frames from one host to another."""
        host = self.hosts[0]
        if self.group == "host":
            return host in (source, destination)
        if self.network != network:
            return False
        if self.variant == "gateway":
            return {source, destination} == set(self.hosts)
        if self.variant == "one-way":
            return (source, destination) == self.hosts
        return (source == host and self.variant != "deaf") or (destination == host and self.variant != "mute")

    def processes(self):
        """Returns the (node, program) pairs that the fault ends or stops."""
        programs = {"backend": ["backend"], "agent": ["agent"], "servers": ["server"]}.get(self.group, [])
        if self.variant == "crashed":
            programs = ["backend", "agent", *["server"] * (self.hosts[0] in SERVERS)]
        return {(host, program) for host in self.hosts for program in programs}


@dataclass(frozen=True)
class Plan:
    seed: int
    mode: str
    nodes: tuple
    # The network of the LoadBalancer address and its clients. Nodes reach each other on LAN.
    network: str
    family: int
    policy: str
    backends: tuple
    owner: str
    leader: str
    faults: tuple

    def __str__(self):
        return (
            f"{self.mode}, {len(self.nodes)} nodes, IPv{self.family} on {self.network}, {self.policy}, "
            f"backends {','.join(self.backends)}, owner {self.owner}, leader {self.leader}; "
            + (f"primary {self.primary}; " if self.primary else "")
            + "; ".join(map(str, self.faults))
        )

    @property
    def is_disturbed(self):
        """Whether nothing is broken, so that controls tell what to expect, and not the model."""
        return self.faults[0].group == "disturbance"

    @property
    def has_priorities(self):
        return self.seed >= FIRST_SEED_WITH_PRIORITIES and not self.is_disturbed

    @property
    def primary(self):
        """The backend with the higher priority, if any. It is one that a fault hits, where there is one."""
        if not self.has_priorities or self.policy == "Local":
            return None
        return next((fault.hosts[0] for fault in self.faults if fault.hosts[0] in self.backends), self.backends[0])

    @property
    def active_backends(self):
        return {self.primary} if self.primary else set(self.backends)

    @property
    def shape(self):
        """Plans of one mode and shape can share a cluster."""
        return len(self.nodes), self.network


def plan(seed):
    generator = random.Random(seed)
    nodes = tuple(f"node{number + 1}" for number in range(generator.choice((3, 3, 4, 5))))
    mode = MODES[seed % 2]
    if seed % IPVS_SHARE == 0:
        mode, nodes = "ipvs", SERVERS
    network, policy = generator.choice((LAN, PUBLIC)), generator.choice(("Cluster", "Local"))
    backends = tuple(sorted(generator.sample(nodes, generator.randint(2, min(len(nodes), 4)))))
    owner = generator.choice(backends if policy == "Local" else nodes)
    family, leader, count = generator.choice((4, 6)), generator.choice(SERVERS), generator.choice((1, 2, 2, 3, 3))
    faults = _draw_disturbances(generator, backends, owner, count) if seed % DISTURBED_SHARE == 2 else []
    if seed in SEEDS_WITH_STARVATION:
        faults, count = _draw_starvation(generator, nodes), 1
    while len(faults) < count:
        delay = generator.choice((0, 0, 0.3, 1)) if faults else 0
        fault = _draw(generator, nodes, owner, network, delay)
        useless = fault.group == "backend" and fault.hosts[0] not in backends
        useless |= mode == "ipvs" and fault.variant in NOT_IN_IPVS
        if not useless and not any(_overlap(fault, other) for other in faults):
            faults.append(fault)
    return Plan(seed, mode, nodes, network, family, policy, backends, owner, leader, tuple(faults))


def _draw(generator, nodes, owner, address_network, delay):
    (group,) = generator.choices(list(KINDS), [weight for weight, _ in KINDS.values()])
    variant = generator.choice(KINDS[group][1])
    hosts = (owner if generator.random() < 0.4 else generator.choice(nodes),)
    network = generator.choice((LAN, address_network)) if group in ("link", "cut") else None
    if group == "servers":
        hosts = tuple(sorted(generator.sample(SERVERS, generator.randint(1, 3))))
    elif variant == "gateway":
        hosts, network = (*hosts, GATEWAY), LAN
    elif variant == "one-way":
        hosts = tuple(generator.sample([*hosts, generator.choice([n for n in nodes if n not in hosts])], 2))
    return Fault(group, variant, hosts, network, delay)


def _draw_disturbances(generator, backends, owner, count):
    disturbances = []
    for variant in generator.sample(DISTURBANCES, count):
        if variant == "pause":
            hosts = (owner if generator.random() < 0.7 else generator.choice(backends),)
            seconds = generator.choice((0.5, 1, 2, 3))
        else:
            hosts = tuple(sorted(generator.sample(backends, generator.randint(1, len(backends)))))
            seconds = 0
        disturbances.append(Fault("disturbance", variant, hosts, None, generator.choice((0, 0.3, 1)), seconds))
    return disturbances


def _draw_starvation(generator, nodes):
    count = generator.choice((1, 2, len(nodes), len(nodes)))
    hosts = tuple(sorted(generator.sample(nodes, count)))
    return [Fault("disturbance", "starvation", hosts, None, 0, generator.choice((0.1, 0.3, 0.6, 1)))]


def _overlap(one, other):
    same = (one.group, one.hosts, one.network) == (other.group, other.hosts, other.network)
    return same or bool(one.processes() & other.processes())


class World:
    """What still works while some of a plan's faults are in effect."""

    def __init__(self, plan, faults):
        self.plan, self.faults = plan, faults

    def runs(self, node, program):
        return not any((node, program) in fault.processes() for fault in self.faults)

    def has(self, node, *variants):
        return any(fault.variant in variants and fault.hosts[0] == node for fault in self.faults)

    def linked(self, one, other, network=LAN):
        """Whether frames pass in both directions."""
        return one == other or not any(
            fault.drops(network, one, other) or fault.drops(network, other, one)
            for fault in self.faults
            if fault.group in ("host", "link", "cut")
        )

    def quorum(self):
        """Returns the servers that can be part of a majority."""
        up = [server for server in SERVERS if self.runs(server, "server")]
        return [server for server in up if any(other != server and self.linked(server, other) for other in up)]

    def looks_dead(self, node):
        """Whether there is a quorum, and it cannot tell the node from a dead host."""
        return bool(self.quorum()) and not any(self.linked(node, server) for server in self.quorum())

    def backends_from(self, node):
        return {
            backend for backend in self.plan.backends if self.runs(backend, "backend") and self.linked(node, backend)
        }

    def avoids_dead_backends(self, node):
        """Whether the node reaches a backend, and either can eject the others or need not."""
        reached = self.backends_from(node)
        if self.runs(node, "agent"):
            return bool(reached)
        # Its rules may be from before or after the servers chose the backups.
        return reached == set(self.plan.backends)

    def passes(self, node, client):
        """Whether the client's packets for the LoadBalancer address would get into the node."""
        return self.linked(node, client, self.plan.network) and not self.has(node, "ingress", "set")

    def serves(self, node, client):
        """Whether every connection would succeed if the node had the LoadBalancer address."""
        if self.plan.policy == "Local":
            return self.passes(node, client) and node in self.backends_from(node)
        forwards = not self.has(node, "forward", "replies") or self.backends_from(node) == {node}
        return self.passes(node, client) and self.avoids_dead_backends(node) and forwards

    def must_work(self, client):
        """Whether all connections of a node to the ClusterIP, or of another host to the address, must succeed."""
        if client in self.plan.nodes:
            return self.avoids_dead_backends(client) and not self.has(client, "set")
        able = [node for node in self.plan.nodes if self.runs(node, "agent") and not self.looks_dead(node)]
        return any(self.serves(node, client) for node in able)

    def cannot_work(self, client):
        """Whether no connection can succeed. If one does, the model or the injection is wrong."""
        if client in self.plan.nodes:
            return not self.backends_from(client) or self.has(client, "set")
        return not any(self.passes(node, client) and self.backends_from(node) for node in self.plan.nodes)


class Expectation:
    def __init__(self, plan):
        self.plan = plan
        # Once the faults that end by themselves are over.
        self.lasting = World(plan, [fault for fault in plan.faults if not fault.transient])
        self._worst = World(plan, plan.faults)
        # The gateway of the cluster network is no gateway, and so no special client, on the other one.
        outside = [CLIENT, *[GATEWAY] * (plan.network == LAN)]
        self.clients = [*outside, *(node for node in plan.nodes if not self._worst.has(node, "crashed"))]
        self.harmless = all(fault.harmless for fault in plan.faults)

    def keeps_address(self, node):
        """Whether the node has no reason to lose the address, if it has it."""
        own = [fault for fault in self.plan.faults if node in fault.hosts and not fault.harmless]
        # A black hole is a rule in the node's firewall, and the agent gives addresses up for one that blocks a Service.
        untouched = all(fault.group == "backend" and fault.variant != "black-holed" for fault in own)
        return untouched and self.lasting.runs(node, "agent") and self._worst.serves(node, CLIENT)

    def may_have_rivals(self):
        """Whether a node besides the first owner is cut off, and may rightly take the address over where it is."""
        cuts = [fault for fault in self.plan.faults if fault.group in ("host", "link", "cut")]
        return any(fault.hosts != (self.plan.owner,) for fault in cuts)

    def recovery_seconds(self):
        """Returns the time that the design allows, from the last fault."""
        total, may_have_moved = 0, False
        for fault in self.plan.faults:
            if fault.transient:
                total += TRANSIENT_SECONDS + BLOCKED_OWNER_SECONDS
            elif fault.group == "agent":
                may_own = may_have_moved or fault.hosts[0] == self.plan.owner
                total += SILENT_AGENT_SECONDS if may_own else TAKEOVER_SECONDS
                may_have_moved |= may_own
            elif fault.group in ("host", "link") and self.plan.network == LAN:
                total += TAKEOVER_SECONDS + EJECTION_SECONDS
            elif fault.variant == "black-holed":
                total += SILENT_ENDPOINT_SECONDS
            elif not fault.harmless:
                total += BLOCKED_OWNER_SECONDS
            may_have_moved |= not fault.harmless
        return total

    def spares_primary(self):
        """Whether every node has reached the primary all the time."""
        return all(fault.harmless and fault.variant != "echo" for fault in self.plan.faults)
