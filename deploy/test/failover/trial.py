"""Runs one seed with faults.

An outside host and the gateway connect to the LoadBalancer address, and every node to the ClusterIP. The
expected results follow from the faults alone:

- A client that has a path to a working backend recovers within the design's time for these faults plus SLACK_SECONDS,
  and so does one with an empty neighbour cache.
- While a client keeps failing, `why` does not exit with 0.
- An owner that no fault affects keeps its address. Harmless faults fail no connection and remove no endpoint.
- After healing, all clients recover, only the owner in the Service's status answers, `why` exits with 0, and the
  address stays where it is.
- A backup gets no connection while the primary works. `fairlead move` returns the address to its preferred node.

These are not counted as paths, or not tested:

- A node needs a running agent to take the address over, and to eject a backend.
- A node that a quorum of servers cannot reach looks dead. It need not get the address, and `why` need not report the
  failures of its own clients.
- A node that cannot forward is a path only if its own backend is the only one that it would choose.
- No node can observe a cut between the owner and an ordinary client alone, so only the gateway is cut off singly.
"""

import functools
import time
from datetime import UTC, datetime

from deploy.harness.case import catching, differs
from deploy.harness.load import Sampler
from deploy.harness.namespaces import WORK
from deploy.harness.objects import DEFAULT_NAMESPACE, SERVICE_PORT, workloads_directory, write_workload
from deploy.harness.system import Failure, poll
from deploy.test.failover import model
from deploy.test.failover.faults import Injector
from deploy.test.failover.lab import BACKEND_PORT, PUBLIC
from deploy.test.failover.neighbours import mac_address, neighbour_cache
from deploy.test.hosts.case import LAN
from deploy.test.hosts.diagnosis import describe

# For a machine with two busy CPUs.
SLACK_SECONDS = 5
# Faults last at least this long, so that a wrong reaction has time to show.
HOLD_SECONDS = 4
# For agents to reconnect and for ejected backends to be probed again.
HEALING_SECONDS = 15
# With one dead backend of four in use, this many successes in a row have a probability of 1 %.
STREAK = 16
POOLS = "/apis/fairlead.io/v1/addresspools"


class Trial:
    """One seed on a running cluster. It has a Service, an address and a backend port that no earlier seed has used."""

    def __init__(self, lab, plan, number):
        self.lab, self.plan = lab, plan
        self.name, self.backend_port = f"seed{plan.seed}", BACKEND_PORT + number
        subnet, self.bridge, self.device = (
            (LAN, "br0", "eth0") if plan.network == model.LAN else (PUBLIC, "br1", "eth1")
        )
        self.address = subnet[200 + number][plan.family]
        self.nodes = {node.name: node for node in lab.nodes}
        self.hosts = {host.name: host for host in (lab.lan, *lab.hosts)}
        self.samplers, self.failures, self.notes = {}, [], []
        self.slack = SLACK_SECONDS * (4 if lab.case.in_vm else 1)
        self.node_port = None

    @functools.cached_property
    def expected(self):
        return model.Expectation(self.plan)

    def run(self):
        self._expect("the seed runs to its end", catching(self._run))
        for sampler in self.samplers.values():
            sampler.stop()
            self.lab.case.requests += len(sampler.attempts())
            self.lab.case.failed_requests += sum(bool(attempt.error) for attempt in sampler.attempts())

    def _run(self):
        injector = self._set_up()
        before, started = self.lab.placement(self.name), time.monotonic()
        for fault in self.plan.faults:
            time.sleep(fault.delay)
            injector.inject(fault)
            self._log(f"injected {fault}")
        self._check_faults(time.monotonic())
        holder = self._holder()
        if self.expected.keeps_address(self.plan.owner):
            self._expect("the client still uses the unaffected owner", differs(holder, self.plan.owner))
        if self.failures:
            return
        injector.heal()
        self._log("healed")
        self._check_healing(time.monotonic())
        if self.failures:
            return
        self._check_stability(before, started, holder)
        if self.plan.has_priorities:
            self._check_priorities()
        self._tear_down()

    def _set_up(self):
        lab, plan, api = self.lab, self.plan, self.lab.cluster.api
        lab.use_server_of(self.nodes[plan.leader])
        lab.move_leader(self.nodes[plan.leader])
        for backend in plan.backends:
            annotations = {"fairlead.io/priority": "1"} if backend == plan.primary else None
            write_workload(self.hosts[backend], self.name, self.backend_port, annotations=annotations)
        pool = {"apiVersion": "fairlead.io/v1", "kind": "AddressPool", "metadata": {"name": self.name}}
        spec = {"addresses": [f"{self.address}-{self.address}"]}
        if plan.has_priorities:
            spec["preferredNodes"] = [plan.owner, *(node for node in reversed(plan.nodes) if node != plan.owner)]
        api(POOLS, pool | {"spec": spec | {"nodeSelector": {"name": plan.owner}}})
        service = lab.create_service(
            self.name,
            type="LoadBalancer",
            selector={"app": self.name},
            externalTrafficPolicy=plan.policy,
            ipFamilyPolicy="SingleStack",
            ipFamilies=[f"IPv{plan.family}"],
        )["spec"]
        lab.require("the endpoints", lambda: differs(lab.ready_endpoints(self.name), plan.active_backends))
        lab.require("the owner", lambda: differs(lab.owner(self.address, self.name).name, plan.owner))
        api(f"{POOLS}/{self.name}", api(f"{POOLS}/{self.name}") | {"spec": spec}, "PUT")
        lab.wait_until_programmed(self.name)
        for client in self.expected.clients:
            address = service["clusterIP"] if client in self.nodes else self.address
            self.samplers[client] = Sampler(self.hosts[client], address, SERVICE_PORT)
        if problems := self._recovery_problems(self.samplers, time.monotonic(), HEALING_SECONDS, streak=8):
            raise Failure("\n".join(["traffic fails before any fault", *problems]))
        addresses = [service["clusterIP"], self.address]
        self.node_port = service["ports"][0]["nodePort"]
        return Injector(lab, plan, addresses, [self.node_port], [self.backend_port], lab.client)

    def _check_priorities(self):
        if self.plan.primary and self.expected.spares_primary():
            used = {it.backend for sampler in self.samplers.values() for it in sampler.attempts() if not it.error}
            self._expect("no backup gets a connection", differs(used, {self.plan.primary}))

        def problems():
            self.lab.cluster.cli("move", f"service/{self.name}")
            return differs(self._holder(), self.plan.owner)

        self._expect("the address returns on request", poll(lambda: catching(problems), self.lab.case.timeout))

    def _tear_down(self):
        for backend in self.plan.backends:
            (workloads_directory(self.hosts[backend]) / f"{self.name}.json").unlink()
        for path in (f"{DEFAULT_NAMESPACE}/services", POOLS):
            self.lab.cluster.api(f"{path}/{self.name}", method="DELETE")

    def _check_faults(self, injected):
        world, bound = self.expected.lasting, self.expected.recovery_seconds() + self.slack
        required = [client for client in self.samplers if world.must_work(client)]
        time.sleep(HOLD_SECONDS)
        problems = self._recovery_problems(required, injected, bound)
        if not problems and model.CLIENT in required:
            cold = poll(lambda: catching(self._newcomer_problems), injected + bound - time.monotonic())
            self._expect(f"a client with an empty neighbour cache gets through within {bound} s", cold)
            problems = self._recovery_problems(required, injected, bound)
        if self._expect(f"clients that have a path recover within {bound} s", problems) and required:
            failed = [a.started for client in required for a in self.samplers[client].attempts(injected) if a.error]
            self.notes.append(f"recovered in {max(failed, default=injected) - injected:.1f} of {bound} s")
        for client in filter(world.cannot_work, self.samplers):
            passed = [attempt for attempt in self.samplers[client].attempts(injected) if not attempt.error]
            self._expect("the model is right that there is no path", [f"{client} got through"] * bool(passed))
        wrong = poll(self._why_problems, max(injected + bound - time.monotonic(), SLACK_SECONDS))
        self._expect("why does not exit with 0 while traffic fails", wrong)

    def _check_healing(self, healed):
        lab, bound = self.lab, HEALING_SECONDS + self.slack
        problems = self._recovery_problems(self.samplers, healed, bound)
        self._expect(f"all clients recover within {bound} s of healing", problems)
        steps = {
            "all servers answer": lambda: [s.name for s in lab.cluster.servers if not self._answers(s)],
            "all nodes are ready": lambda: [n.name for n in lab.nodes if lab.cluster.condition(n, "Ready") != "True"],
            "all endpoints are ready": lambda: differs(lab.ready_endpoints(self.name), self.plan.active_backends),
            "only the owner in the status answers": self._responder_problems,
        }
        for name, step in steps.items():
            if not self._expect(f"after healing, {name}", poll(functools.partial(catching, step), lab.case.timeout)):
                return

    def _check_stability(self, before, started, holder):
        """`holder` is the node that the client used just before healing."""
        expected, settled, owners = self.expected, time.monotonic(), self.lab.announcers(self.name)
        wrong = poll(lambda: (why := self._why(self.plan.leader)).returncode and describe(why), self.lab.case.timeout)
        self._expect("after healing, why exits with 0", wrong)
        self._expect("then only the owner still answers", self._responder_problems())
        after = self.lab.placement(self.name)
        self._expect("then the address stays", differs(after["owners"], owners))
        self._expect("then no connection fails", self._failures_since(settled))
        if expected.keeps_address(self.plan.owner):
            self._expect("the unaffected owner keeps the address", after["moves"][len(before["moves"]) :])
        elif holder and expected.keeps_address(holder) and not expected.may_have_rivals():
            self._expect("healing does not move the address again", differs(owners, {self.address: {holder}}))
        if expected.harmless:
            self._expect("harmless faults remove no endpoint", differs(after["endpoints"], before["endpoints"]))
            self._expect("harmless faults fail no connection", self._failures_since(started))

    def _recovery_problems(self, clients, since, seconds, streak=STREAK):
        """Waits until each client has a streak of successes, and describes those that still fail after `seconds`."""
        samplers = [self.samplers[client] for client in clients]
        while not (late := self._failures_since(since + seconds, clients)):
            if all(len(sampler.streak(since)) >= streak for sampler in samplers):
                break
            time.sleep(0.1)
        return late

    def _failures_since(self, since, clients=None):
        problems = []
        for client in self.samplers if clients is None else clients:
            sampler = self.samplers[client]
            if failed := [a for a in sampler.attempts(since) if a.error]:
                recent = " ".join(attempt.backend or attempt.error for attempt in sampler.attempts()[-8:])
                problems.append(f"{sampler.name}: {len(failed)} failed, first with {failed[0].error}; lately: {recent}")
        return problems

    def _newcomer_problems(self):
        newcomer = self.hosts["newcomer"]
        newcomer.run("ip", "neighbour", "flush", "to", self.address)
        return self.lab.reach_problems(newcomer, self.address)

    def _responder_problems(self):
        owner = self.lab.owner(self.address, self.name)
        return self.lab.responder_problems(self.address, owner, bridge=self.bridge, device=self.device, seconds=0.7)

    def _why_problems(self):
        """Describes a `why` that exits with 0 although a client fails both before and after it."""
        world = self.expected.lasting
        clients = [client for client in self.samplers if client not in self.nodes or not world.looks_dead(client)]
        failing = [client for client in clients if len(self.samplers[client].streak(0)) < STREAK]
        if not failing:
            return []
        servers = [server for server in world.quorum() if world.linked(server, model.GATEWAY)]
        # Without a quorum the command can only time out.
        why = self._why(servers[0]) if servers else self._why(self.plan.leader, seconds=2)
        if why.returncode:
            self.notes.append(f"why exits with {why.returncode}")
            return []
        problems = self._recovery_problems(failing, time.monotonic(), 0)
        return problems and [*problems, *describe(why)]

    def _why(self, server, seconds=15):
        self.lab.use_server_of(self.nodes[server])
        return self.lab.case.report("why", self.name, f"--request-timeout={seconds}s")

    def _answers(self, server):
        server.require_running()
        return self.lab.cluster.api(DEFAULT_NAMESPACE, address=server.address)

    def _holder(self):
        """Returns the name of the node in the client's neighbour cache, if there is one."""
        mac = neighbour_cache(self.lab.client).get(self.address)
        return next((node.name for node in self.lab.nodes if mac_address(node.host, self.device) == mac), None)

    def _expect(self, name, problems):
        self.lab.case.checks += 1
        if problems:
            self.failures.append((name, problems))
            self._log(f"FAILED: {name}", *problems)
        return not problems

    def _log(self, *lines):
        with open(WORK / "scenario.log", "a") as file:
            for line in lines:
                print(timestamp(time.monotonic()), f"seed {self.plan.seed}: {line}", file=file)


def timestamp(monotonic):
    """Formats a time as the daemons' logs do."""
    return datetime.fromtimestamp(time.time() - time.monotonic() + monotonic, UTC).strftime("%H:%M:%S.%f")[:-3]
