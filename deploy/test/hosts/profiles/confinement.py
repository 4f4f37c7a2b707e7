"""What an administrator has forbidden a container stays forbidden through Services and the pod network."""

from dataclasses import replace

from deploy.harness.case import differs
from deploy.harness.network import Subnet
from deploy.harness.objects import SERVICE_PORT
from deploy.harness.suite import NO_NFTABLES
from deploy.test.hosts import node_dns
from deploy.test.hosts.case import DATABASE_PORT, REMOTE_PORT, HostCase, only
from deploy.test.hosts.catalog import profile, with_newer_engines
from deploy.test.hosts.engines import CONTAINER_PORT, Docker, Podman
from deploy.test.hosts.profiles.containers import SECOND_NETWORK, start_cluster, start_engine
from deploy.test.hosts.profiles.pod_network import expect_no_doubt, missing, start
from deploy.test.hosts.traffic import flows

INTERNAL_NETWORK = Subnet("172.31.0.0/24")
# Where each engine's manual has administrators put their rules.
ADMIN_CHAINS = {Docker: "DOCKER-USER", Podman: "FORWARD"}


def denied(paths):
    return [replace(flow, servers=frozenset()) for flow in paths]


def ways_out(case, container, subnet):
    """The ways from a container to the Service on the other host."""
    paths = case.to_cluster_ip(container, case.remote)
    paths += flows(f"{container.name} -> its gateway", container, {4: subnet[1][4]}, case.remote.node_port, "remote")
    return only(4, paths)


@profile("podman-confined", "Podman's containers under DROP rules and on an internal network", engine_type=Podman)
@profile("docker-confined", "Docker's containers under DROP rules and on an internal network", engine_type=Docker)
def confined(case, engine_type):
    engine, chain = start_engine(case, engine_type), ADMIN_CHAINS[engine_type]
    engine.create_network("second", SECOND_NETWORK, ipv6=False)
    job_address = SECOND_NETWORK[9][4]
    job = engine.run("job", "--network=second", f"--ip={job_address}")
    free = engine.run("free", "--network=second")
    engine.cli(
        "network", "create", *engine.network_flags, "--internal", f"--subnet={INTERNAL_NETWORK.cidr[4]}", "closed"
    )
    closed = engine.run("closed", "--network=closed")
    case.n1.shell(f"iptables -I {chain} -s {job_address} -j DROP")

    def to_lan(container):
        return only(4, flows(f"{container.name} -> lan", container, case.lan.ip, DATABASE_PORT, "lan"))

    start_cluster(case, engine, to_lan(free) + denied(to_lan(job) + to_lan(closed)))
    case.standard_services()
    others = ways_out(case, free, SECOND_NETWORK) + denied(ways_out(case, closed, INTERNAL_NETWORK))
    case.expect_traffic("the free container", ways_out(case, free, SECOND_NETWORK))
    case.expect_working("the confined ones", others + denied(ways_out(case, job, SECOND_NETWORK)))
    case.eventually("why names the rule", lambda: missing(f"of chain {chain}", case.report("why", "remote")))
    case.expect_node_dns("the free container", free)
    case.eventually("a confined one gains no name server", lambda: differs(len(node_dns.problems(job)), 2))

    for protocol in ("tcp", "udp"):
        case.n1.shell(f"iptables -I {chain} -s {job_address} -p {protocol} --dport {REMOTE_PORT} -j ACCEPT")
    case.expect_working("with an exception for the endpoint", others + ways_out(case, job, SECOND_NETWORK))
    case.expect_node_dns("with that exception", job)

    warn_of_uncertain_rule(case, chain, SECOND_NETWORK[8][4])

    # IPVS accepts its requests in INPUT before the host's rules.
    if case.mode != "ipvs":
        case.n1.shell(f"iptables -A INPUT -s {job_address} -j DROP")
        case.eventually("the agent has seen it", lambda: missing("ACCEPT-LAST", case.n1.shell("iptables -S INPUT")))
        paths = case.to_cluster_ip(free, case.local) + denied(case.to_cluster_ip(job, case.local))
        case.expect_traffic("a rule in INPUT", only(4, paths))


def warn_of_uncertain_rule(case: HostCase, chain: str, address: str) -> None:
    """The agent cannot evaluate a rate limit, so it must say that node-local DNS gets around the rule."""
    rule, reason = f"{chain} -s {address} -m limit --limit 1000/second -j DROP", "ConfinementUncertain"
    expect_no_doubt(case)
    case.n1.shell(f"iptables -I {rule}")
    case.eventually("check warns of a rule that it cannot judge", lambda: missing(reason, case.report("check")))
    case.n1.shell(f"iptables -D {rule}")


@profile("pods-podman-confined", "a confined pod under Podman", NO_NFTABLES, engine_type=Podman)
@profile("pods-docker-confined", "a confined pod under Docker", NO_NFTABLES, engine_type=Docker)
def confined_pod(case, engine_type):
    pods = start(case, engine_type)
    pods.expect_working("at first")
    near = pods.hosts["near"]
    rule = f"{ADMIN_CHAINS[engine_type]} -s {near.ip[4]} -j DROP"
    case.n1.shell(f"iptables -I {rule}")
    paths = pods.direct(pods.hosts["web"], "far")
    for name in ("web", "far"):
        paths += flows(f"near -> {name}", near, pods.hosts[name].ip, CONTAINER_PORT)
        paths += flows(f"near -> the Service {name}", near, pods.services[name].cluster_ip, SERVICE_PORT)
    case.eventually("why names the rule", lambda: missing("confines", case.report("why", "far")))
    case.expect_traffic("under the rule", only(4, paths))
    case.n1.shell(f"iptables -D {rule}")
    pods.expect_working("without it")

    pods.set_transport("vxlan", "fairlead-vxlan")
    guest = pods.engine.run("guest")
    case.expect_traffic("from the default network", only(4, pods.direct(guest, "far")))
    bridge = f"{pods.engine.command[0]}0"
    case.n1.shell(f"iptables -I {ADMIN_CHAINS[engine_type]} -i {bridge} -o eth0 -j DROP")
    case.eventually("why names its bridge", lambda: missing(bridge, case.report("why", "far")))
    case.expect_traffic("the tunnel is no way around the uplink", denied(only(4, pods.direct(guest, "far"))))
    pods.engine.cli("kill", "guest")
    pods.finish()


with_newer_engines("docker-confined", "podman-confined")
