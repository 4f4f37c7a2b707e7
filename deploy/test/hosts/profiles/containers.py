"""Containers behind published ports, with real Docker and Podman."""

from deploy.harness.network import FAMILIES, Subnet, family_of
from deploy.harness.objects import write_workload
from deploy.harness.system import Failure
from deploy.test.hosts.case import DATABASE_PORT, EXTERNAL_RANGE, LAN, REMOTE_PORT, only
from deploy.test.hosts.catalog import profile, with_newer_engines
from deploy.test.hosts.engines import Docker, Podman, RootlessPodman, labels, publish
from deploy.test.hosts.traffic import connect, flows, send, serve

SECOND_NETWORK = Subnet("172.30.0.0/24", "fd00:30::/64")
IPV4 = (4,)
NO_USER_NAMESPACES = {"ipvs": "the user-mode kernel runs the test in a chroot, which forbids user namespaces"}
NO_EXEC = {"ipvs": "runc cannot run a command in a container in the user-mode kernel"}


def docker_without_proxy():
    return Docker("--userland-proxy=false", "--experimental", "--ip6tables")


def start_engine(case, engine_type):
    """Starts the engine on a host that does not forward yet, as after a default installation."""
    case.build(forwarding=False)
    return engine_type()


def start_cluster(case, engine, unrelated):
    # Docker turns on IPv4 forwarding with a policy of DROP. Podman turns it on and filters nothing.
    forwards = ()
    if type(engine) is Podman:
        forwards = [4, *([6] if case.n1.sysctl("ipv6/conf/all/forwarding") == "1" else [])]
    case.start(case.ordinary_flows(forwards=forwards) + unrelated, *engine.agent_flags)


def from_containers(case, service, *containers):
    """Paths from containers on IPv4 networks."""
    paths = [flow for container in containers for flow in case.to_cluster_ip(container, service)]
    paths += case.to_node_port(containers[0], case.n1, service)
    return only(4, paths)


@profile("podman-rootless", "rootless Podman", excluded=NO_USER_NAMESPACES, engine_type=RootlessPodman, proxies=True)
@profile("podman", "Podman with netavark", engine_type=Podman, proxies=False)
@profile("docker-no-proxy", "--userland-proxy=false", engine_type=docker_without_proxy, proxies=False)
@profile("docker", "Docker with default settings", engine_type=Docker, proxies=True)
def published_port(case, engine_type, proxies):
    """`proxies`: a process on the host passes IPv6 on to the IPv4-only container. Other engines get an IPv6 network."""
    engine = start_engine(case, engine_type)
    web = engine.run_server("web", *labels("web"), *publish(8080))
    neighbour = engine.run("neighbour")
    engine.create_network("second", SECOND_NETWORK, ipv6=not proxies)
    stranger = engine.run("stranger", "--network=second")
    families = FAMILIES if proxies else IPV4
    unrelated = [
        *flows("to the published port", case.lan, {f: case.n1.ip[f] for f in families}, 8080, "web"),
        *flows("out of a container", neighbour, {4: case.lan.ip[4]}, DATABASE_PORT, "lan"),
    ]
    if isinstance(engine, Docker):
        address = engine.cli("inspect", "--format={{.NetworkSettings.Networks.bridge.IPAddress}}", "web").stdout.strip()
        unrelated += flows("between isolated networks", stranger, {4: address}, 80)
    if not proxies:
        dual = engine.run_server("dual", "--network=second", *labels("dual"), *publish(8082))
        unrelated += flows("to the dual-stack published port", case.lan, case.n1.ip, 8082, "dual")
    start_cluster(case, engine, unrelated)

    case.add_backend(case.n2, "remote", REMOTE_PORT)
    (remote,) = case.cluster.create_services("remote")
    (service,) = case.cluster.create_services("web", families=families)
    paths = case.paths(service) + from_containers(case, service, neighbour, stranger, web)
    paths += case.paths(remote) + from_containers(case, remote, neighbour, stranger)
    if not proxies:
        (dual_service,) = case.cluster.create_services("dual")
        paths += case.paths(dual_service) + from_containers(case, dual_service, neighbour)
        paths += case.to_cluster_ip(stranger, dual_service) + case.to_cluster_ip(dual, dual_service)
        paths += case.to_cluster_ip(stranger, remote)
    # n1 has no endpoint of this Service.
    external = EXTERNAL_RANGE[10]
    spec = {"selector": {"app": "remote"}, "externalIPs": list(external.values()), "externalTrafficPolicy": "Local"}
    case.cluster.create_services("far", **spec)
    for container in (neighbour, stranger):
        to_far = flows(f"{container.name} -> external IP with policy Local", container, external, 80, "remote")
        paths += to_far if container is stranger and not proxies else only(4, to_far)
    case.expect_working("Service traffic", list(dict.fromkeys(paths)))
    case.expect_exit("connectivity test exits 0", 0, "connectivity", "test", "web")
    case.expect_node_dns("from containers", neighbour, stranger)

    restart_keeps_connections(case, [flow for flow in case.paths(service) if flow.protocol == "TCP"])
    # Docker puts the rules of a new network first in FORWARD.
    engine.create_network("third", Subnet("172.31.0.0/24", "fd00:31::/64"), ipv6=False)
    case.expect_traffic("Service traffic after the restart and a new container network", case.lasting_paths)


@profile("podman-address", "a container that is a pod at its own address, in Podman", engine_type=Podman)
@profile("docker-address", "a container that is a pod at its own address, in Docker", engine_type=Docker)
def own_address(case, engine_type):
    engine = start_engine(case, engine_type)
    engine.create_network("second", SECOND_NETWORK, ipv6=False)
    address = SECOND_NETWORK[9][4]
    flags = ("--network=second", f"--ip={address}", f"--label=fairlead.io/address={address}")
    web, neighbour = engine.run_server("web", *flags, *labels("web")), engine.run("neighbour", "--network=second")
    start_cluster(case, engine, [])
    (service,) = case.cluster.create_services("web", families=IPV4)
    case.expect_traffic(
        "to its Service", case.to_cluster_ip(case.n1, service) + from_containers(case, service, web, neighbour)
    )


def restart_keeps_connections(case, paths):
    connections, problems = {}, []

    def exchange(when):
        for flow in paths:
            try:
                if flow not in connections:
                    connections[flow] = connect(flow)
                connections[flow].sendall(b"ping\n")
                if not connections[flow].recv(512):
                    raise ConnectionError("closed")
            except OSError as error:
                problems.append(f"{flow}: {error} {when} the restart")
                return

    # Paths that already failed are reported elsewhere.
    failing = case.failing(paths) if case.failures else []
    paths = [flow for flow in paths if flow not in failing]
    exchange("before")
    case.agents[case.n1].restart()
    exchange("after")
    case.expect("an agent restart keeps established connections", problems)


@profile(
    "podman-rootless-options",
    "container options in rootless Podman",
    excluded=NO_USER_NAMESPACES,
    engine_type=RootlessPodman,
)
@profile("podman-options", "container options in Podman", engine_type=Podman)
@profile("docker-no-proxy-options", "container options without the proxy", engine_type=docker_without_proxy)
@profile("docker-options", "-p IP:, replicas, host network, no labels", engine_type=Docker)
def container_options(case, engine_type):
    engine = start_engine(case, engine_type)
    # IPv4 only: with a second IPv6 address, an engine's userland proxy answers UDP from the wrong one, Service or not.
    second_address = {4: LAN[111][4]}
    case.n1.configure(f"address add {second_address[4]}/{LAN.cidr[4].prefixlen} dev eth0")
    bound = engine.run_server("bound", *labels("bound"), *publish(8080, second_address[4]))
    start_cluster(case, engine, flows("to the published port", case.lan, second_address, 8080, "bound"))
    services = case.cluster.create_services("bound", "replicas", "unlabelled", families=IPV4)
    bound_service, replicas, unlabelled = services

    case.expect_working("-p IP:8080:80", case.paths(bound_service) + from_containers(case, bound_service, bound))
    addresses = [address for address, _ in case.cluster.endpoints(bound_service)]
    case.expect("-p IP:8080:80 registers that address", [] if addresses == [second_address[4]] else [str(addresses)])

    replicas_all_serve(case, engine, replicas)

    serve(engine.run("host-network", "--network=host", *labels("host-network", 8084)), 8084, "host-network")
    (host_network,) = case.cluster.create_services("host-network")
    case.expect_traffic("--network host", case.paths(host_network) + from_containers(case, host_network, bound))

    ipv4_container_in_dual_stack_service(case)

    engine.run_server("unlabelled", *publish(8086))
    write_workload(case.n1, "unlabelled", 8086)
    engine.cli("kill", "bound", "replica-1", "replica-2", "host-network")
    case.cluster.cli("delete", "service", "bound", "replicas", "host-network", "dual-stack")
    case.unrelated = {flow: outcome for flow, outcome in case.unrelated.items() if "bound" not in flow.servers}
    case.agents[case.n1].flags = [f for f in case.agents[case.n1].flags if f not in engine.agent_flags]
    case.agents[case.n1].restart("--container-socket=off")
    case.expect_working("a workload file with --container-socket off", case.paths(unlabelled))


def replicas_all_serve(case, engine, service):
    names = ("replica-1", "replica-2")
    for port, name in enumerate(names, 8082):
        engine.run_server(name, *labels("replicas"), *publish(port))
    paths = case.paths(service, *names)
    missing = {flow: set(names) for flow in paths}

    def problems():
        # One path at a time: under round robin, two paths that take turns would each see one replica only.
        for flow in paths:
            for _ in range(10):
                if missing[flow]:
                    missing[flow].discard(send([flow], 0.5)[flow].server)
        return [f"{flow}: never answered by {', '.join(sorted(left))}" for flow, left in missing.items() if left]

    case.eventually("replicas with the same labels all answer", problems)
    case.expect_traffic("replicas", paths)


@profile("podman-rootless-health", "a health check in rootless Podman", excluded=NO_EXEC, engine_type=RootlessPodman)
@profile("podman-health", "a health check in Podman", excluded=NO_EXEC, engine_type=Podman)
@profile("docker-health", "a health check in Docker", excluded=NO_EXEC, engine_type=Docker)
def health_check_decides(case, engine_type):
    engine = start_engine(case, engine_type)
    health = ["--health-cmd=/bin/busybox test -e /healthy", "--health-interval=1s", "--health-retries=1"]
    engine.run_server("checked", *labels("checked"), *publish(8085), *health)
    start_cluster(case, engine, [])
    (service,) = case.cluster.create_services("checked", families=IPV4)

    def becomes(ready):
        def problems():
            engine.run_health_check("checked")
            endpoints = case.cluster.endpoints(service)
            return [] if [state for _, state in endpoints] == [ready] else [f"endpoints and readiness: {endpoints}"]

        case.eventually(f"the health check makes the endpoint {'ready' if ready else 'not ready'}", problems)

    engine.cli("exec", "checked", "/bin/busybox", "touch", "/healthy")
    becomes(True)
    case.expect_traffic("a healthy container", case.paths(service))
    engine.cli("exec", "checked", "/bin/busybox", "rm", "/healthy")
    becomes(False)
    refused = [flow for node in (case.n1, case.n2) for flow in flows(node.name, node, service.cluster_ip, 80)]
    case.expect_traffic("an unhealthy container gets no requests", refused)


def ipv4_container_in_dual_stack_service(case):
    """The replicas have no IPv6 address. Either the engine passes IPv6 on, or they must not be IPv6 endpoints."""
    (service,) = case.cluster.create_services("dual-stack", selector={"app": "replicas"})
    ready = {family_of(address) for address, is_ready in case.cluster.endpoints(service) if is_ready}
    if 4 not in ready:
        raise Failure("the replicas are not endpoints of the dual-stack Service")
    service.cluster_ip = {family: service.cluster_ip[family] for family in sorted(ready)}
    case.expect_traffic(
        "every ready endpoint of a dual-stack Service answers", case.paths(service, "replica-1", "replica-2")
    )


with_newer_engines("docker", "docker-no-proxy", "docker-options", "docker-health")
with_newer_engines("podman", "podman-options", "podman-health")
