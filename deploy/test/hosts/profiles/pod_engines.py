"""The pod network next to what engines do: other networks, their own names, pruning and upgrades."""

from deploy.harness.case import differs
from deploy.harness.network import Subnet
from deploy.harness.objects import workloads_directory
from deploy.harness.suite import NO_NFTABLES
from deploy.test.hosts.case import only
from deploy.test.hosts.catalog import only_with_newer_engines, profile, with_newer_engines
from deploy.test.hosts.engines import CONTAINER_PORT, Docker, Podman, hold_back, labels
from deploy.test.hosts.pods import create_network, range_of
from deploy.test.hosts.profiles.containers import SECOND_NETWORK, from_containers, start_cluster, start_engine
from deploy.test.hosts.profiles.pod_network import expect_healthy, missing, start
from deploy.test.hosts.traffic import flows


@profile("pods-podman-networks", "pods from Podman's other networks", NO_NFTABLES, engine=Podman)
@profile("pods-docker-networks", "pods from Docker's other networks", NO_NFTABLES, engine=Docker)
def other_networks(case, engine):
    pods = start(case, engine, "--transport=vxlan")
    engine = pods.engine
    engine.create_network("second", SECOND_NETWORK, ipv6=False)
    engine.cli("network", "create", *engine.network_flags, "--internal", "--subnet=172.31.0.0/24", "closed")
    guests = [engine.run("default"), engine.run("second", "--network=second")]
    closed = engine.run("closed", "--network=closed")
    paths = []
    for name, pod in pods.hosts.items():
        for guest in guests:
            paths += pods.direct(guest, name) + case.to_cluster_ip(guest, pods.services[name])
        paths += flows(f"an internal network -> {name}", closed, pod.ip, CONTAINER_PORT)
    case.expect_traffic("from other networks", only(4, paths))
    engine.cli("kill", "default", "second", "closed")

    pods.remove_containers()
    expect_healthy(case, "without containers")
    engine.cli("network", "prune", "--force")
    pods.expect_reason("after a prune", "NetworkRemoved")
    subnet = str(range_of(case, case.n1).cidr[4])

    def engine_rules():
        rules = case.n1.shell("iptables-save; nft list table inet netavark || true").stdout.splitlines()
        return [rule for rule in rules if subnet in rule and "FAIRLEAD" not in rule]

    case.eventually("the engine's rules for it are gone", engine_rules)
    case.eventually("check names the remedy", lambda: missing("fairlead network create", case.report("check")))
    # An engine's new bridge is empty for a moment, and the agent may not know yet that the network is back.
    case.n1.configure("link add returning up type bridge", f"address add {subnet} dev returning")
    deleted = case.n1.shell("sleep 6; ip link delete returning || echo 'the agent has deleted it'").stdout
    case.expect("a new bridge in the range stays", deleted.splitlines())
    create_network(case.n1, engine.command[0])
    pods.run_containers()
    pods.expect_reason("after the remedy", "ProbesPass")
    pods.expect_working("after the remedy")
    pods.finish()


@profile("pods-names", "short names in Docker's containers", NO_NFTABLES)
def short_names(case):
    pods = start(case, Docker)

    def expect_address(name, address):
        def problems():
            # With the dot, no search domain is tried, as with musl under Docker's `ndots:0`.
            lookup = ("/bin/busybox", "nslookup", "-type=a", f"{name}.")
            found = pods.engine.cli("exec", "near", *lookup, check=False).output
            return [] if address in found.split() else found.splitlines()

        case.eventually(f"the bare name {name} is {address}", problems)

    expect_address("far", pods.services["far"].cluster_ip[4])
    expect_address("web", pods.hosts["web"].ip[4])
    case.expect(
        "a Service with no other endpoint is not hidden", differs("dns_opt" in case.report("check").output, False)
    )
    case.add_backend(case.n2, "replica", 8090, app="web")
    case.eventually("check finds the hidden Service", lambda: missing("dns_opt", case.report("check")))
    (workloads_directory(case.n2) / "replica.json").unlink()
    pods.expect_working("without the other endpoint")
    pods.finish()


@profile("pods-docker-upgrade", "Docker is upgraded under a network that an older one made", NO_NFTABLES)
def docker_upgrade(case):
    hold_back(Docker.server)
    pods = start(case, Docker)
    pods.expect_working("at first")
    pods.engine.upgrade()
    pods.replace_containers(pods.engine.restart)
    pods.expect_working("after the upgrade")
    pods.replace_containers(lambda: create_network(case.n1, "docker"))
    mode = pods.engine.cli("network", "inspect", "fairlead")
    case.expect("network create replaces an empty network", missing("nat-unprotected", mode))
    pods.expect_working("in the new network")
    pods.finish()


@profile("podman-isolation", "a Service whose endpoint is on another isolated network", NO_NFTABLES)
def isolated_networks(case):
    engine = start_engine(case, Podman)
    subnets = {"back": SECOND_NETWORK, "front": Subnet("172.31.0.0/24")}
    for name, subnet in subnets.items():
        engine.cli("network", "create", "--disable-dns", "--opt=isolate=true", f"--subnet={subnet.cidr[4]}", name)
    address = SECOND_NETWORK[9][4]
    engine.run_server(
        "web", "--network=back", f"--ip={address}", f"--label=fairlead.io/address={address}", *labels("web")
    )
    client = engine.run("client", "--network=front")
    start_cluster(case, engine, flows("between the networks", client, {4: address}, CONTAINER_PORT))
    (service,) = case.cluster.create_services("web", families=(4,))
    case.expect_traffic("to its Service", from_containers(case, service, client))


with_newer_engines("pods-docker-networks", "pods-podman-networks", "pods-names", "podman-isolation")
only_with_newer_engines("pods-docker-upgrade")
