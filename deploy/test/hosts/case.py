"""One profile in one data plane: the standard hosts, and the assertions that all profiles share.

    internet (an address of lan)
       |
      lan   gateway, outside client and Fairlead server
     /   \\
    n1    n2    nodes; a profile changes n1
    |
   inner        a network behind n1, for forwarded traffic
"""

from pathlib import Path

from deploy.harness.case import Case
from deploy.harness.cluster import Agent, Cluster
from deploy.harness.network import FAMILIES, Host, Subnet, Switch, family_of
from deploy.harness.objects import SERVICE_PORT, write_workload
from deploy.harness.system import Failure, poll
from deploy.test.hosts import diagnosis, host_state, node_dns
from deploy.test.hosts.traffic import ANSWER_SECONDS, flows, send, serve

LAN = Subnet("10.0.0.0/24", "fd00:10::/64")
INNER = Subnet("192.168.50.0/24", "fd00:50::/64")
INTERNET = Subnet("203.0.113.192/26", "2001:db8:ff::/64")[8]
SERVICE_RANGE = Subnet("10.96.0.0/12", "fd00:96::/112")
EXTERNAL_RANGE = Subnet("192.0.2.0/24", "2001:db8:e::/64")
SSH_PORT, PRIVATE_PORT, CLOSED_PORT, DATABASE_PORT = 22, 2323, 9, 5432
LOCAL_PORT, REMOTE_PORT = 8080, 8081


class HostCase(Case):
    def __init__(self, mode, short, in_vm, timeout):
        super().__init__(mode, short, in_vm, timeout)
        self.cluster = None
        self.agents = {}
        # How long `expect_traffic` waits for the answers to one round of requests.
        self.answer_seconds = ANSWER_SECONDS
        # Flows that are not Service traffic, with their outcome before the agent started.
        self.unrelated = {}
        # Service paths that must keep working after the agents stop.
        self.lasting_paths = []
        # What the profile changed as the host's administrator, and `agent cleanup` must keep.
        self.admin_rules = set()
        self.sysctls_before = {}
        self.routes_before = set()

    def build(self, lan=LAN, forwarding=True):
        self.n1 = Host.create("n1", current=True)
        self.lan, self.n2, self.inner = (Host.create(name) for name in ("lan", "n2", "inner"))
        for host, enabled in ((self.lan, True), (self.n1, forwarding), (self.n2, True)):
            host.set_forwarding(enabled)
        self.switch = Switch(self.lan, lan)
        self.lan.add_loopback_address(INTERNET)
        self.switch.connect(self.n1, 11)
        self.switch.connect(self.n2, 12)
        self.n1.connect("eth1", self.inner, "eth0")
        gateway = self.n1.add_address("eth1", INNER, 1)
        self.inner.add_address("eth0", INNER, 2)
        self.inner.route("add", None, gateway)
        self.lan.route("add", INNER, self.n1.ip)
        self.set_resolvers(self.lan.ip[4])
        serve(self.n1, SSH_PORT, "n1")
        serve(self.n1, PRIVATE_PORT, "n1")
        serve(self.lan, DATABASE_PORT, "lan")
        serve(self.inner, DATABASE_PORT, "inner")

    def set_resolvers(self, *addresses):
        file = Path("/etc/resolv.conf")
        file.unlink(missing_ok=True)
        file.write_text("".join(f"nameserver {address}\n" for address in addresses))

    def ordinary_flows(self, forwards=FAMILIES, filters_input=False, online=True):
        """Traffic to, from and through n1. The arguments say what the host lets pass; `None` is unknown."""
        result = [
            *flows("to the host", self.lan, self.n1.ip, SSH_PORT, "n1"),
            *flows("to a private port", self.lan, self.n1.ip, PRIVATE_PORT, *([] if filters_input else ["n1"])),
            *flows("to a closed port", self.lan, self.n1.ip, CLOSED_PORT),
            *flows("over loopback", self.n1, {4: "127.0.0.1", 6: "::1"}, PRIVATE_PORT, "n1"),
            *flows("to a neighbour", self.n1, self.lan.ip, DATABASE_PORT, "lan"),
            *flows("to the internet", self.n1, INTERNET, DATABASE_PORT, *(["lan"] if online else [])),
        ]
        for family in FAMILIES if forwards is not None else ():
            for name, client, server in (("inwards", self.lan, self.inner), ("outwards", self.inner, self.lan)):
                servers = [server.name] if family in forwards else []
                result += flows(f"forwarded {name}", client, {family: server.ip[family]}, DATABASE_PORT, *servers)
        return result

    def record_unrelated(self, paths):
        """Records what becomes of these flows now. It must be what they declare, or the profile is set up wrongly."""
        if problems := self._settle(paths, 30):
            raise Failure("\n".join(["unrelated traffic is not as the profile expects:", *problems]))
        self.unrelated.update(send(paths))

    def start(self, unrelated, *flags, families=FAMILIES, node_ip=True):
        """Records the host without Fairlead, then starts the cluster. `flags` are for n1's agent."""
        ranges = {"--service-cidr": SERVICE_RANGE, "--external-ip-cidrs": EXTERNAL_RANGE}
        server_flags = [f"{flag}={','.join(str(s.cidr[f]) for f in families)}" for flag, s in ranges.items()]
        self.cluster = Cluster(self.lan, [self.lan], server_flags, families=families, insecure=True).start(wait=False)
        (self.server,) = self.cluster.servers
        self.record_unrelated(unrelated)
        self.sysctls_before = host_state.sysctls(self.n1)
        self.routes_before = host_state.routes(self.n1)
        self.cluster.wait_until_ready()
        for node, own in ((self.n1, flags), (self.n2, ["--container-socket=off", "--systemd=off"])):
            address = ["--node-ip", ",".join(node.ip[family] for family in families)] if node_ip else []
            # Profiles change only n1, so only n1 needs IPVS.
            mode = "iptables" if self.mode == "ipvs" and node is not self.n1 else self.mode
            self.agents[node] = Agent(self.cluster, node, mode, *address, *own).start()

    def add_backend(self, node, name, port, app=None):
        serve(node, port, name)
        write_workload(node, name, port, app)

    def standard_services(self):
        """Creates the Service `local` with a backend on n1, and `remote` with one on n2."""
        self.add_backend(self.n1, "local", LOCAL_PORT)
        self.add_backend(self.n2, "remote", REMOTE_PORT)
        self.local, self.remote = self.cluster.create_services("local", "remote")
        return self.paths(self.local) + self.paths(self.remote)

    def to_cluster_ip(self, client, service, *servers):
        name = f"{client.name} -> ClusterIP of {service.name}"
        return flows(name, client, service.cluster_ip, SERVICE_PORT, *(servers or [service.name]))

    def to_node_port(self, client, node, service, *servers, addresses=None):
        addresses = {family: (addresses or node.ip)[family] for family in service.cluster_ip}
        name = f"{client.name} -> NodePort of {service.name} on {node.name}"
        return flows(name, client, addresses, service.node_port, *(servers or [service.name]))

    def paths(self, service, *servers):
        """Every way from the standard hosts to a Service."""
        return [
            *self.to_cluster_ip(self.n1, service, *servers),
            *self.to_cluster_ip(self.n2, service, *servers),
            *self.to_node_port(self.lan, self.n1, service, *servers),
            *self.to_node_port(self.lan, self.n2, service, *servers),
            *self.to_node_port(self.n1, self.n1, service, *servers),
        ]

    def expect_traffic(self, name, paths, settle=True):
        """Requires 0 failed requests. With `settle`, the agents first get time to apply the last change."""
        unsettled = settle and self._settle(paths, self.patience)
        failed = []
        rounds = 1 if unsettled else 3 if self.short or self.in_vm else 10
        for _ in range(rounds):
            for flow, outcome in send(paths, 2 if unsettled or self.failures else self.answer_seconds).items():
                self.requests += 1
                if not flow.accepts(outcome):
                    self.failed_requests += 1
                    failed.append(f"{flow}: {outcome}")
            if failed:
                break
        return self.expect(name, failed or unsettled)

    def expect_working(self, name, paths):
        """Requires that traffic works, that `check` agrees, and later that it survives stopping the agents."""
        self.lasting_paths = paths
        if self.expect_traffic(name, paths):
            self.expect_exit(f"{name}: check exits 0", 0, "check")
        elif self.report("check").returncode == 0:
            self.expect(f"{name}: check does not report success", ["traffic fails, and check exits 0"])

    def expect_node_dns(self, name, *clients):
        """Requires that n1 and `clients` reach n1's node-local resolver."""
        self.eventually(f"{name}: node-local DNS answers", lambda: node_dns.problems(self.n1, *clients))

    def report(self, *command):
        return self.cluster.cli(*command, "-o", "json", check=False)

    def expect_exit(self, name, code, *command):
        def problems():
            result = self.report(*command)
            return diagnosis.describe(result) if result.returncode != code else []

        return self.eventually(name, problems)

    def failing(self, paths):
        """Returns the paths that fail now, each tried twice so that a stall is not taken for a failure."""
        for _ in range(2):
            if paths:
                paths = [flow for flow, outcome in send(paths, 1).items() if not flow.accepts(outcome)]
        return paths

    def expect_diagnosis(self, name, service, condition):
        """Requires that the node condition is False, and that `check` and `why` exit 1 with a fix."""

        def condition_problems():
            status = self.cluster.condition(self.n1, condition)
            return [] if status == "False" else [f"its status is {status or 'missing'}"]

        def report_problems(*command):
            result = self.report(*command)
            has_fix = any(finding["hint"] for finding in diagnosis.findings(result, "wrong"))
            return [] if result.returncode == 1 and has_fix else diagnosis.describe(result)

        self.eventually(f"{name}: {condition} is False", condition_problems)
        self.eventually(f"{name}: check exits 1 with a fix", lambda: report_problems("check"))
        self.eventually(f"{name}: why exits 1 with a fix", lambda: report_problems("why", service.name))

    def expect_unrelated(self, when):
        now = send(list(self.unrelated), 2 if self.failures else ANSWER_SECONDS)
        changed = [flow for flow, before in self.unrelated.items() if now[flow] != before]
        problems = [f"{flow}: before: {self.unrelated[flow]}; now: {now[flow]}" for flow in changed]
        self.expect(f"unrelated traffic {when}", problems)

    def finish(self):
        """Stops the agents and removes their rules, comparing the host with its first state at each step."""
        if not self.agents:
            return
        self.expect_unrelated("with the agent")
        still_working = [] if self.failures else self.lasting_paths
        for process in (*self.agents.values(), self.server):
            if process.is_started:
                process.stop()
        if still_working:
            self.expect_traffic("Services after the agents stopped", still_working, settle=False)
        self.expect_unrelated("after the agent stopped")
        self.expect("the host had rules to clean up", [] if self._named_objects() else ["none has Fairlead's name"])
        result = self.agents[self.n1].cleanup()
        self.expect("agent cleanup succeeds", result.output.splitlines() if result.returncode else [])
        self.expect_unrelated("after cleanup")
        self.expect("cleanup leaves no rules", self._named_objects())
        self.expect("cleanup leaves no routes", sorted(host_state.routes(self.n1) ^ self.routes_before))
        changed = host_state.changed_sysctls(self.sysctls_before, host_state.sysctls(self.n1))
        self.expect("cleanup restores sysctls", changed)

    def _named_objects(self):
        return [line for line in host_state.named_objects(self.n1, self.in_vm) if line not in self.admin_rules]

    def _settle(self, paths, seconds):
        """Waits until each path has behaved as declared once, and describes those that never did."""
        pending = dict.fromkeys(paths)
        timeout = 0.2

        def problems():
            nonlocal pending, timeout
            pending = {flow: got for flow, got in send(list(pending), timeout).items() if not flow.accepts(got)}
            timeout = min(timeout * 1.5, 3)
            return [f"{flow}: {outcome}" for flow, outcome in pending.items()]

        return poll(problems, seconds)


def only(family, paths):
    return [flow for flow in paths if family_of(flow.address) == family]
