"""Two hosts, of which the one with the only server dies, and hosts that die while nobody watches."""

import signal
import time

from deploy.harness.case import differs
from deploy.harness.load import Sampler
from deploy.harness.objects import SERVICE_PORT
from deploy.test.dns.queries import dig
from deploy.test.failover.lab import NOT_IN_IPVS, scenario
from deploy.test.failover.scenarios.priorities import set_priority
from deploy.test.failover.trial import STREAK

BOTH_PROTOCOLS = [
    {"name": protocol.lower(), "port": SERVICE_PORT, "targetPort": protocol.lower(), "protocol": protocol}
    for protocol in ("TCP", "UDP")
]


@scenario("pair", "the backup serves without a server, also after its own reboot", nodes=2)
def pair(lab):
    primary, backup = lab.nodes
    lab.start(server_hosts=[primary.host])
    set_priority(primary, 1)
    lab.expect_endpoints("only the primary is active", [primary])
    lab.create_pool()
    addresses = lab.create_load_balancer(ports=BOTH_PROTOCOLS, externalTrafficPolicy="Local")
    single = ["annotate", "service", "headless", "fairlead.io/active-endpoints=one", "--overwrite"]
    lab.expect_output("a single active endpoint gets a warning", ["quorum"], *single)
    targets = [(lab.client, addresses[4]), (backup.host, lab.web.cluster_ip[6])]
    samplers = [Sampler(*target, SERVICE_PORT, protocol) for target in targets for protocol in ("TCP", "UDP")]

    def expect_served(name, node):
        for sampler in samplers:
            expect_streak(lab, name, sampler, node)

    expect_served("the primary serves", primary)
    if lab.case.mode == "ipvs":
        timeouts = backup.host.run("ipvsadm", "--list", "--timeout").stdout.partition(":")[2].split()
        lab.expect("IPVS keeps idle connections for five days", differs(int(timeouts[0]), 5 * 24 * 3600))
    lab.cut(primary, carrier=True)
    for process in (primary.agent, primary.server):
        process.kill()
    expect_served("the backup takes over", backup)

    backup.agent.kill()
    if not lab.case.in_vm:
        backup.host.shell("nft flush ruleset")
    lab.client.run("ip", "neighbour", "flush", "all")
    backup.agent.start()
    # In IPVS mode, the old rules serve until the agent has started.
    lab.require("the agent", lambda: differs(lab.metric(backup, "fairlead_agent_host_suspicions_total"), 1))
    expect_served("it does so again after a reboot", backup)
    answer = dig(backup.host, "169.254.74.53", "web.default.svc.cluster.local").data
    lab.expect("names resolve", differs(answer, [lab.web.cluster_ip[4]]))

    lab.reconnect(primary)
    for process in (primary.server, primary.agent):
        process.start()
    expect_served("the primary takes its clients back", primary)


@scenario("pair-restarts", "the survivor was shut down first, and restarts later", nodes=2, excluded=NOT_IN_IPVS)
def pair_restarts(lab):
    primary, backup = lab.nodes
    lab.start(server_hosts=[primary.host])
    set_priority(primary, 1)
    lab.expect_endpoints("only the primary is active", [primary])
    lab.create_pool()
    address = lab.create_load_balancer()[4]
    lab.cluster.program_a_change()
    backup.agent.send_signal(signal.SIGUSR1)
    backup.agent.wait(60)
    backup.host.shell("nft flush ruleset")
    lab.cut(primary, carrier=True)
    for process in (primary.agent, primary.server):
        process.kill()
    backup.agent.start()
    outside = Sampler(lab.client, address, SERVICE_PORT, "TCP")
    expect_streak(lab, "it serves after its boot", outside, backup)

    backup.agent.stop()
    backup.agent.start()
    lab.require("the agent", lambda: differs(lab.metric(backup, "fairlead_agent_host_suspicions_total"), 1))
    remembered = (backup.agent.state / "responding-hosts").read_text()
    lab.expect("it remembers the silence", differs(remembered, f"{primary.ip[4]} silent\n"))
    expect_streak(lab, "it serves after a restart", outside, backup)
    lab.reconnect(primary)
    for process in (primary.server, primary.agent):
        process.start()
    expect_streak(lab, "the primary takes its clients back", outside, primary)


def expect_streak(lab, name, sampler, node):
    since = time.monotonic()

    def problems():
        return differs([it.backend or it.error for it in sampler.attempts(since)[-STREAK:]], [node.name] * STREAK)

    lab.eventually(f"{name}: {sampler.name}", problems, 40)


@scenario("dies-unwatched", "a host without TCP endpoints dies while the other agents restart", excluded=NOT_IN_IPVS)
def dies_unwatched(lab):
    *others, victim = lab.nodes
    lab.start(server_hosts=[others[0].host])
    lab.cluster.cli("delete", "service", "web", "headless")
    lab.create_service("web", ports=BOTH_PROTOCOLS[1:])
    for node in others:
        lab.require("its pings", lambda node=node: differs(lab.metric(node, "fairlead_agent_monitored_hosts"), 2))
        node.agent.stop()
    lab.cut(victim)
    for node in others:
        node.agent.start()
    lab.expect_endpoints("it leaves long before its lease ends", others, seconds=15)
