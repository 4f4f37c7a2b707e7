"""Look-ups while servers or the agent are unreachable, stopped or restarting."""

import statistics
import time

from deploy.harness.system import Failure, wait_for
from deploy.test.dns.lab import (
    LIBRARIES,
    NODE_LOCAL,
    OUTSIDE_ADDRESS,
    SERVICE,
    full_name,
    scenario,
    uncached,
    wrong_lookups,
)
from deploy.test.dns.queries import STALE_ANSWER, STALE_NXDOMAIN, dig

# How long a query waits for a quorum before the loss is known.
QUORUM_WAIT_MILLISECONDS = 500


def expect_stale(lab, when, address):
    def problems():
        response = dig(lab.n1, address, SERVICE, seconds=2)
        return response.differs(data=[lab.cluster_ip], ttls=[0], extended_error=STALE_ANSWER)

    if not lab.eventually(f"{when}: {address} marks its answer stale", problems):
        return
    # The pauses span several attempts to reach a quorum. A busy machine delays some queries, but not most.
    responses = [time.sleep(0.1) or dig(lab.n1, address, SERVICE) for _ in range(21)]
    wrong = [line for response in responses for line in response.differs(data=[lab.cluster_ip], ttls=[0])]
    if lab.expect(f"{when}: {address} keeps answering", wrong):
        times = [response.milliseconds for response in responses]
        waits = statistics.median(times) > 0.9 * QUORUM_WAIT_MILLISECONDS
        lab.expect(f"{when}: {address} does not wait for a quorum", [f"milliseconds: {times}"] if waits else [])


@scenario("quorum-lost", "two of three servers stop")
def quorum_lost(lab):
    lab.start(servers=3)
    lab.install()
    survivor, *others = lab.servers
    for server in others:
        server.kill()
    for address in (survivor.address, NODE_LOCAL):
        expect_stale(lab, "without quorum", address)
    lab.expect_lookups("without quorum")
    for server in others:
        server.start()
    for address in (survivor.address, NODE_LOCAL):
        lab.eventually(
            f"{address} is current again when the quorum returns",
            lambda address=address: dig(lab.n1, address, SERVICE).differs(data=[lab.cluster_ip], extended_error=None),
        )


@scenario("link-returns", "a Service is deleted just after the node's link has returned")
def link_returns(lab):
    lab.start(servers=3)
    # The sync stream survives the first outage, and is replaced after the others. Queries make the zone stream notice.
    for number, (seconds, has_queries) in enumerate([(1.7, False), (7, False), (4, True), (7, True)]):
        name = f"deleted-{number}"
        address = lab.create_service(name)
        wait_for("its rules", lambda address=address: has_rules(lab, address))
        lab.wait_for_agent()

        lab.lan.configure("link set n1 down")
        # The servers keep retransmitting this change, with ever longer pauses.
        lab.create_service(f"missed-{number}")
        if has_queries:
            dig(lab.n1, NODE_LOCAL, SERVICE)
        time.sleep(seconds)
        lab.lan.configure("link set n1 up")

        lab.cluster.cli("wait", f"service/missed-{number}", "--for=programmed", "--timeout=90s")
        lab.cluster.cli("delete", "service", name)
        wait_for("the removal of its rules", lambda address=address: not has_rules(lab, address))
        response = dig(lab.n1, NODE_LOCAL, full_name(name))
        lab.expect(f"after {seconds} s without a link, the name goes with the rules", response.differs(data=[]))


def has_rules(lab, address):
    return f"{address} " in lab.n1.run("nft", "list", "table", "ip", "fairlead").stdout


def install_in_order(lab):
    """Lists first the server that the agent tries first. By default, the order depends on the host's name."""
    lab.install("--server", ",".join(server.address for server in lab.servers))


def create_when_possible(lab, name):
    """Creates a Service once the majority has a leader, and returns its ClusterIP."""

    def has_quorum():
        return not dig(lab.lan, lab.cluster.address, SERVICE).differs(status="NOERROR", extended_error=None)

    wait_for("a leader", has_quorum)
    return lab.create_service(name)


@scenario("first-server-down", "the first server drops every packet")
def first_server_down(lab):
    lab.start(servers=3)
    install_in_order(lab)
    lab.lan.configure(f"link set {lab.servers[0].host.name} nomaster")
    # With this timeout, a single query to the silent server would use up all the time that the look-ups get.
    patient = ["timeout", 29, "env", "RES_OPTIONS=timeout:30", "lookup-glibc"]
    try:
        problems = lab.lookup_problems(patient, lab.usual_names(), 5)
    except Failure as failure:
        problems = str(failure).splitlines()
    lab.expect("no look-up waits for the first server", problems)
    lab.expect_lookups("with the first server down")
    address = create_when_possible(lab, "later")
    lab.eventually(
        "the agent follows another server",
        lambda: dig(lab.n1, NODE_LOCAL, full_name("later")).differs(data=[address], extended_error=None),
    )


@scenario("partition", "a server that is cut off from the others, and a new Service")
def partition(lab):
    lab.start(servers=3)
    install_in_order(lab)
    isolated, *others = lab.servers
    isolated.host.configure(*(f"route add blackhole {server.address}" for server in others))
    # In both directions, or the isolated server could still receive the new Service.
    for server in others:
        server.host.configure(f"route add blackhole {isolated.address}")
    address = create_when_possible(lab, "later")
    response = dig(lab.n1, isolated.address, full_name("later"))
    lab.expect("the isolated server does not deny the new Service", response.differs(status="SERVFAIL"))
    expect_stale(lab, "isolated", isolated.address)
    lab.eventually(
        "the agent follows the majority",
        lambda: dig(lab.n1, NODE_LOCAL, full_name("later")).differs(data=[address], extended_error=None),
    )
    # The isolated server is now the first name server that responds.
    lab.agent.stop()
    lab.expect_lookups("through the next server", {"later": address, full_name("later"): address})


@scenario("servers-down", "the agent without any server, also after its own restart")
def servers_down(lab):
    lab.start()
    lab.install()
    lab.servers[0].stop()
    for when in ("without servers", "after a restart without servers"):
        expect_stale(lab, when, NODE_LOCAL)
        missing = dig(lab.n1, NODE_LOCAL, full_name("missing"))
        lab.expect(f"{when}: NXDOMAIN is stale", missing.differs(status="NXDOMAIN", extended_error=STALE_NXDOMAIN))
        lab.expect(f"{when}: forwarding", dig(lab.n1, NODE_LOCAL, uncached()).differs(data=[OUTSIDE_ADDRESS]))
        lab.expect_lookups(when)
        lab.expect_curl(f"{when}: curl reaches the short name")
        lab.agent.stop()
        lab.agent.start()
    lab.servers[0].start()
    lab.wait_for_agent()


class ContinuousLookups:
    """glibc and musl resolve the usual names in a loop."""

    def __init__(self, lab):
        self.lab = lab
        self.names = lab.usual_names()
        self.clients = {library: lab.n1.start(library, f"lookup-{library}", 0, *self.names) for library in LIBRARIES}
        self.checked = dict.fromkeys(LIBRARIES, 0)

    def _lines(self, library):
        return self.clients[library].read_log().split("\n")[:-1]

    def expect_no_failure(self, when):
        """Lets ten more rounds pass, then checks every look-up since the last call."""
        goals = {library: len(self._lines(library)) + 10 * len(self.names) for library in LIBRARIES}
        for library, goal in goals.items():
            wait_for(f"{library} {when}", lambda library=library, goal=goal: len(self._lines(library)) >= goal)
            lines = self._lines(library)[self.checked[library] :]
            self.checked[library] += len(lines)
            self.lab.expect(f"no look-up of {library} fails {when}", wrong_lookups(lines, self.names))


def listens(lab, daemon):
    return f"pid={daemon.pid}," in lab.n1.run("ss", "-Hlunp", "sport = :7454").stdout


def start_and_wait(lab, daemon):
    daemon.start()
    wait_for(f"{daemon.name} to listen", lambda: daemon.require_running() or listens(lab, daemon))


@scenario("standby", "the same with dns-standby, then also without servers", standby=True)
@scenario("agent-restarts", "continuous look-ups while the agent restarts, is killed and stays down", standby=False)
def agent_restarts(lab, standby):
    lab.start()
    lab.install()
    lookups = ContinuousLookups(lab)
    lookups.expect_no_failure("at first")
    if standby:
        start_and_wait(lab, lab.standby)
        lab.agent.stop()
        address = lab.create_service("later")
        lab.eventually(
            "the standby process follows the servers",
            lambda: dig(lab.n1, NODE_LOCAL, full_name("later")).differs(data=[address], extended_error=None),
        )
        start_and_wait(lab, lab.agent)
        lab.servers[0].stop()
        lookups.expect_no_failure("while the standby process starts and the server stops")
    for name, end in (("SIGTERM", lab.agent.stop), ("SIGKILL", lab.agent.kill)):
        for number in (1, 2, 3):
            end()
            start_and_wait(lab, lab.agent)
            lookups.expect_no_failure(f"across restart {number} with {name}")
    for name, end in (("SIGTERM", lab.agent.stop), ("SIGKILL", lab.agent.kill)):
        end()
        lookups.expect_no_failure(f"while the agent stays down after {name}")
        lab.expect_curl(f"curl reaches the short name after {name}")
        if standby:
            response = dig(lab.n1, NODE_LOCAL, SERVICE, "+tcp")
            lab.expect(f"the standby process serves TCP after {name}", response.differs(data=[lab.cluster_ip]))
        start_and_wait(lab, lab.agent)
        lookups.expect_no_failure(f"when the agent returns after {name}")
