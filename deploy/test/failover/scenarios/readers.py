"""No connection ends in silence: a client that only reads is told, and so is its endpoint."""

import contextlib
import signal
import threading

from deploy.harness.case import differs
from deploy.harness.load import Connection
from deploy.harness.objects import SERVICE_PORT
from deploy.test.failover.lab import BACKEND_PORT, NOT_IN_IPVS, scenario
from deploy.test.failover.scenarios.handoff import start

CLOSE_WAIT = "netfilter/nf_conntrack_tcp_timeout_close_wait"
# The TimeoutStopSec of fairlead-drain.service, less the second that it waits after the agent.
DRAIN_UNIT_SECONDS = 19


class Reader(Connection):
    """After its first request, it sends nothing."""

    def wait_for_end(self):
        self._socket.settimeout(None)
        with self._socket, contextlib.suppress(ConnectionResetError):
            self._socket.recv(1)

    def close(self):
        self._socket.close()


class Subscriber:
    """A reader in the background. With `reconnects`, it connects again at once, until that fails."""

    def __init__(self, host, address, port=SERVICE_PORT, backend=None, reconnects=False):
        self.name = f"{host.name} -> {address} port {port}"
        self._way, self._reconnects = (host, address, port), reconnects
        self._thread = threading.Thread(target=self._run, args=(Reader(*self._way, backend),), daemon=True)
        self._thread.start()

    @property
    def is_waiting(self):
        return self._thread.is_alive()

    def _run(self, reader):
        reader.wait_for_end()
        with contextlib.suppress(OSError):
            while self._reconnects:
                Reader(*self._way, connect_seconds=3).wait_for_end()


def expect_told(lab, subscribers, backends):
    def open_connections():
        listing = ("ss", "--no-header", "--tcp", "--numeric", "state", "established", f"sport = :{BACKEND_PORT}")
        return [line for node in backends for line in node.host.run(*listing).stdout.splitlines()]

    lab.eventually("no client still waits", lambda: [each.name for each in subscribers if each.is_waiting])
    lab.eventually("no endpoint still waits", open_connections)


def at_node_port(lab, node, **options):
    port = lab.get("public")["spec"]["ports"][0]["nodePort"]
    return [Subscriber(lab.client, address, port, **options) for address in node.ip.values()]


@scenario("readers-drain", "the grace period of a drained node ends while clients only read")
def readers_drain(lab):
    start(lab)
    owner, other, drained = lab.nodes
    addresses = lab.create_load_balancer_on(owner)
    ways = [(lab.client, address) for address in addresses.values()]
    ways += [(node.host, address) for node in (other, drained) for address in lab.web.cluster_ip.values()]
    subscribers = [Subscriber(*way, backend=drained.name) for way in ways]
    kept = [Connection(*way, SERVICE_PORT, other.name) for way in ways]

    lab.cluster.cli("drain", "node", drained.name, "--grace=2s", "--timeout=90s")
    expect_told(lab, subscribers, [drained])
    lab.expect("the connections to another endpoint go on", [line for each in kept for line in each.problems()])


@scenario("readers-reboot-alone", "the same while no server runs", NOT_IN_IPVS, has_servers=False)
@scenario("readers-reboot", "the owner of an address shuts down while clients only read", has_servers=True)
def readers_reboot(lab, has_servers):
    start(lab)
    backend, _, owner = lab.nodes
    lab.keep_backends(backend)
    addresses = lab.create_load_balancer_on(owner)
    subscribers = [Subscriber(lab.client, address) for address in addresses.values() for _ in range(5)]
    subscribers += at_node_port(lab, owner, reconnects=True)
    own = [Reader(owner.host, address, SERVICE_PORT) for address in lab.web.cluster_ip.values()]

    if not has_servers:
        for node in lab.nodes:
            node.server.kill()
    owner.agent.send_signal(signal.SIGUSR1)
    lab.expect("the agent exits in time", differs(owner.agent.wait(120 if lab.case.in_vm else DRAIN_UNIT_SECONDS), 0))
    lab.expect("the host's own connections go on", [line for each in own for line in each.problems()])
    for address in lab.web.cluster_ip.values():
        lab.expect("it can still open others", lab.reach_problems(owner.host, address))
    for each in own:
        each.close()
    lab.cut(owner)
    expect_told(lab, subscribers, [backend])

    lab.reconnect(owner)
    owner.agent.start()
    if has_servers:
        port = lab.get("public")["spec"]["ports"][0]["nodePort"]
        lab.eventually("it forwards again after a start", lambda: lab.reach_problems(lab.client, owner.ip[4], port))


@scenario("readers-cleanup", "an agent's rules are removed while clients only read")
def readers_cleanup(lab):
    leaving, other, _ = lab.nodes
    start(lab)
    lab.create_service("public", type="NodePort")
    lab.wait_until_programmed("public")
    lab.expect("half-closed connections get an hour", differs(leaving.host.sysctl(CLOSE_WAIT), "3600"))
    subscribers = []
    for backend in (leaving, other):
        options = {"backend": backend.name, "reconnects": True}
        subscribers += at_node_port(lab, leaving, **options)
        subscribers += [Subscriber(leaving.host, address, **options) for address in lab.web.cluster_ip.values()]
    direct = Reader(lab.client, leaving.ip[4], BACKEND_PORT)

    leaving.agent.stop()
    lab.expect("the cleanup succeeds", differs(leaving.agent.cleanup().returncode, 0))
    lab.expect("a direct connection goes on", direct.problems())
    direct.close()
    expect_told(lab, subscribers, lab.nodes)
    tables = leaving.host.run("nft", "list", "tables").stdout.splitlines()
    lab.expect("no table is left", [table for table in tables if "fairlead" in table])
    lab.expect("the host has its own timeout again", differs(leaving.host.sysctl(CLOSE_WAIT), "60"))
