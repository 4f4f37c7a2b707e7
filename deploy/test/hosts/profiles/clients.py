"""Clients that are neither nodes nor pods: the node's guests, and machines that route Service addresses to it."""

from deploy.harness.network import FAMILIES, Host, Subnet, family_of
from deploy.harness.objects import SERVICE_PORT, save_workload, workloads_directory
from deploy.test.hosts import diagnosis
from deploy.test.hosts.case import DATABASE_PORT, EXTERNAL_RANGE, INNER, LAN, LOCAL_PORT, SERVICE_RANGE, only
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.profiles.links import add_office, balance, create_pool
from deploy.test.hosts.traffic import flows, send, serve

GUESTS = Subnet("192.168.122.0/24", "fd00:122::/64")
PODS = Subnet("10.244.1.0/24", "fd00:244:1::/64")
VPN = Subnet("10.8.0.0/24", "fd00:8::/64")


def add_behind(case, name, subnet, bridge=None):
    """Returns a machine whose gateway is n1, on a link of its own or on a new bridge. Nobody else has a route to it."""
    host = Host.create(name)
    if bridge:
        case.n1.configure(f"link add {bridge} type bridge mcast_snooping 0")
    case.n1.connect(name, host, "eth0", bridge=bridge)
    host.add_address("eth0", subnet, 2)
    host.route("add", None, case.n1.add_address(bridge or name, subnet, 1))
    return host


def expect_sources(case, name, paths, addresses=None):
    """Requires that the backends see `addresses`, or else each client's own."""

    def problems():
        seen = send(paths, 2).items()
        return [
            f"{flow}: {outcome}"
            for flow, outcome in seen
            if outcome.source != (addresses or flow.client.ip)[family_of(flow.address)]
        ]

    case.eventually(name, problems)


def expect_no_drift(case):
    case.expect_exit("the kernel lists the rules as they were planned", 0, "dataplane", "diff", "--node=n1")


@profile("clients", "machines that route the Service range to the node, and its guests")
def clients(case):
    case.build()
    neighbour = case.switch.add_host("neighbour", 50)
    office = add_office(case.lan)
    for router in (neighbour, case.lan):
        router.route("add", SERVICE_RANGE, case.n1.ip)
    neighbour.route("add", EXTERNAL_RANGE, case.n1.ip)
    laptop = add_behind(case, "laptop", VPN)
    guest = add_behind(case, "guest", GUESTS, bridge="vmbr1")
    pod = add_behind(case, "pod", PODS, bridge="pods0")
    case.n2.route("add", PODS, case.n1.ip)
    # The controls: without Fairlead, replies find their way back to some of the networks behind n1 only.
    serve(case.n2, DATABASE_PORT, "n2")
    direct = [flow for host in (case.inner, pod) for flow in flows(host.name, host, case.n2.ip, DATABASE_PORT, "n2")]
    case.start(case.ordinary_flows() + direct)
    unrouted = [flow for host in (laptop, guest) for flow in flows(host.name, host, case.n2.ip, DATABASE_PORT, "n2")]
    answered = [str(flow) for flow, outcome in send(unrouted, 0.5).items() if outcome.server]
    case.expect("n2 has no route to the laptop and the guest", answered)

    standard = case.standard_services()
    routed = routed_clients(case, pod, masqueraded=[neighbour, office, laptop, guest], kept=[case.inner, pod])
    local = guests_under_policy_local(case, guest, outsiders=[neighbour, laptop, case.inner])
    case.expect_working("Service traffic", standard + routed + local)
    expect_no_drift(case)

    case.agents[case.n1].restart()
    case.expect_traffic("after an agent restart", routed + local, settle=False)
    case.n2.route("add", VPN, case.n1.ip)
    # A new agent measures at once.
    case.agents[case.n1].restart()
    expect_sources(case, "a route back restores the client's address", case.to_cluster_ip(laptop, case.remote))


def routed_clients(case, pod, masqueraded, kept):
    serve(pod, LOCAL_PORT, "pod")
    ports = [{"name": protocol.lower(), "port": LOCAL_PORT, "protocol": protocol} for protocol in ("TCP", "UDP")]
    for family in FAMILIES:
        directory = workloads_directory(case.n1)
        save_workload(directory, f"pod-{family}", labels={"app": "pod"}, ports=ports, address=pod.ip[family])
    (behind,) = case.cluster.create_services("pod")

    def paths(hosts, service):
        return [flow for host in hosts for flow in case.to_cluster_ip(host, service)]

    hidden = paths(masqueraded, case.remote)
    visible = paths(kept, case.remote) + paths(masqueraded + kept, case.local) + paths(masqueraded, behind)
    expect_sources(case, "a client whose reply would bypass n1 is masqueraded", hidden, case.n1.ip)
    expect_sources(case, "every other client keeps its address", visible)
    return hidden + visible


def guests_under_policy_local(case, guest, outsiders):
    def create(name, app, address):
        spec = {"selector": {"app": app}, "externalIPs": list(address.values()), "externalTrafficPolicy": "Local"}
        return case.cluster.create_services(name, **spec)[0]

    def paths(client, service, address, *servers):
        name = f"{client.name} -> {service.name}"
        to_address = flows(name, client, address, SERVICE_PORT, *servers)
        return to_address + flows(name, client, case.n1.ip, service.node_port, *servers)

    far = create("far", "remote", EXTERNAL_RANGE[10])
    near = create("near", "local", EXTERNAL_RANGE[11])
    to_far = paths(guest, far, EXTERNAL_RANGE[10], "remote")
    to_near = [flow for host in (guest, *outsiders) for flow in paths(host, near, EXTERNAL_RANGE[11], "local")]
    expect_sources(case, "a guest reaches another node's endpoint as its host does", to_far, case.n1.ip)
    expect_sources(case, "a local endpoint sees every client's address", to_near)
    dropped = [flow for host in outsiders for flow in paths(host, far, EXTERNAL_RANGE[10])]
    case.expect_traffic("other clients are dropped without a local endpoint", dropped)
    return to_far + to_near


@profile("strict-side-interface", "rp_filter=1, and no route to the clients behind the router on the pool's interface")
def strict_side_interface(case):
    case.build()
    case.inner.set_forwarding(True)
    office = add_office(case.inner)
    # Replies leave by the default route, and reach the office by way of another router.
    case.lan.connect("side", case.inner, "side")
    case.inner.add_address("side", VPN, 2)
    case.lan.add_address("side", VPN, 1)
    case.lan.configure(f"route add {office.ip[4]} via {VPN[2][4]}")
    case.n1.set_sysctls({"ipv4/conf/all/rp_filter": 1})
    case.start(case.ordinary_flows())
    case.standard_services()
    create_pool(case, case.n1, [INNER[200]])
    create_pool(case, case.n2, [LAN[210]])
    wanted = {"side": INNER[200], "front": LAN[210]}
    for name, address in wanted.items():
        balance(case, name, "remote", families=(4,), loadBalancerIP=address[4])

    def fixes(*command):
        findings = diagnosis.findings(case.report(*command))
        # `check` also names the Service as degraded, and refers to `why` there.
        causes = [finding for finding in findings if not finding["text"].startswith("side is degraded")]
        return [finding["hint"] for finding in causes if "ReversePathAllowsClients needs" in finding["text"]]

    def expect_fixes(name, expected, *command):
        case.eventually(name, lambda: [] if (found := fixes(*command)) == expected else [f"it suggests {found}"])

    on_link = only(4, flows("on the link", case.inner, INNER[200], SERVICE_PORT, "remote"))
    routed = only(4, flows("behind the router", office, INNER[200], SERVICE_PORT, "remote"))
    case.expect_traffic("a client on the link", on_link)
    case.expect("the filter drops routed clients", [] if case.failing(routed) == routed else ["a request passes"])
    fix = "sysctl -w net.ipv4.conf.eth1.rp_filter=2"
    expect_fixes("why names the setting", [fix], "why", "side")
    expect_fixes("check names the setting", [fix], "check")
    expect_fixes("an address on the default route's interface is not affected", [], "why", "front")

    case.n1.shell(fix)
    case.sysctls_before["ipv4/conf/eth1/rp_filter"] = "2"
    case.expect_traffic("after the fix", on_link + routed)
    expect_fixes("the warning ends", [], "check")
