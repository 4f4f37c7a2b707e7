"""A node that is root only in a user namespace, as in an unprivileged container of Proxmox or Incus."""

import re

from deploy.harness.case import differs
from deploy.harness.cluster import Agent
from deploy.harness.namespaces import WORK
from deploy.harness.network import TEST_SYSCTLS, Host, Subnet
from deploy.harness.objects import DEFAULT_NAMESPACE, Service, policy_manifest, service_manifest
from deploy.harness.process import Process
from deploy.harness.system import run, wait_for
from deploy.test.hosts import host_state, node_dns
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.traffic import flows, serve

SERVICES = 1000
PORT = 8090
NO_IPVS = {"ipvs": "the kernel lets only the host's root configure IPVS"}


class UnprivilegedHost(Host):
    """Its daemons run in the user namespace that owns its network."""

    def __init__(self, name):
        super().__init__(name, f"/run/netns/{name}")
        created = WORK / f"{name}-created"
        script = f"mount -t sysfs sysfs /sys; touch {created}; exec sleep infinity"
        self.holder = Process(name, "unshare", "--map-root-user", "--net", "--mount", "sh", "-ec", script).start()
        wait_for("the user namespace", lambda: self.holder.require_running() or created.exists())
        run("ip", "netns", "attach", name, self.holder.pid)
        self.set_sysctls(TEST_SYSCTLS)
        self.configure("link set lo up")

    def command(self, *command):
        return [
            "nsenter",
            "--target",
            self.holder.pid,
            "--user",
            "--net",
            "--mount",
            "--preserve-credentials",
            *command,
        ]


def start_guest(case):
    guest = UnprivilegedHost("guest")
    case.switch.connect(guest, 13)
    return guest, Agent(case.cluster, guest, case.mode, "--container-socket=off", "--systemd=off").start()


def stop_guest(case, guest, agent):
    agent.stop()
    refusals = [line for line in agent.read_log().splitlines() if re.search("ERROR|WARN.*not permitted", line)]
    case.expect("the agent logs no error", refusals)
    run(*guest.command(case.cluster.binary, "agent", "cleanup", "--state-dir", agent.state))
    case.expect("cleanup leaves no rules in the container", host_state.named_objects(guest, case.in_vm))


def create_many_services(case):
    """Returns a few of them. A third has affinity, which makes the largest rules, and a third has no endpoints."""
    served = {"selector": {"app": "remote"}}
    kinds = [served, {**served, "sessionAffinity": "ClientIP"}, {}]
    services = []
    manifests = []
    for number in range(SERVICES):
        service = Service(f"many-{number}", {4: f"10.96.{1 + number // 250}.{1 + number % 250}"}, 31000 + number)
        spec = {"clusterIP": service.cluster_ip[4], "nodePort": service.node_port, **kinds[number % len(kinds)]}
        manifests.append(service_manifest(service.name, [4], **spec))
        if "selector" in spec:
            services.append(service)
    case.cluster.apply(manifests)
    return services[::95]


def count_mentions(host, mode):
    """Returns how often the host's rules name a ClusterIP or a comment of those Services."""
    listing = host.run("iptables-save") if mode == "iptables" else host.run("nft", "list", "table", "ip", "fairlead")
    return len(re.findall(r"10\.96\.[1-4]\.\d+(/32| \.)|default/many-", listing.stdout))


def expect_all_rules(case, guest, when):
    def problems():
        expected = max(count_mentions(case.n1, case.mode), SERVICES)
        return differs(count_mentions(guest, case.mode), expected)

    case.eventually(f"{when}, it has the rules of an ordinary node", problems)


@profile("user-namespace", "an unprivileged container, with more rules than its sockets can send", excluded=NO_IPVS)
def user_namespace(case):
    case.build()
    case.start(case.ordinary_flows(), families=(4,))
    # These come first, so that no allocated address collides with theirs.
    services = create_many_services(case)
    case.standard_services()
    guest, agent = start_guest(case)

    paths = []
    for service in services:
        paths += case.to_cluster_ip(guest, service, "remote")
        paths += case.to_node_port(case.lan, guest, service, "remote")
    case.expect_traffic("a node that gets all Services at once", paths)
    case.eventually("its DNS answers", lambda: node_dns.problems(guest))
    expect_all_rules(case, guest, "at first")

    if case.mode == "nftables":
        # The agent replaces a table with a set of another type as a whole, through nft.
        agent.stop()
        guest.run(
            "nft", "delete table ip fairlead; add table ip fairlead; add set ip fairlead frontends { type mark; }"
        )
        agent.start()
        case.expect_traffic("after its table was replaced", paths)
        expect_all_rules(case, guest, "then")
    stop_guest(case, guest, agent)


def add_pods(case, guest):
    """Puts the pod `neighbour` and a client on the guest's bridge of the pod network, and returns the client."""

    def pod_range():
        return case.cluster.api("/api/v1/nodes/guest")["spec"].get("podCIDR")

    wait_for("the guest's pod range", pod_range)
    subnet = Subnet(pod_range())
    guest.configure("link add fairlead0 type bridge")
    gateway = guest.add_address("fairlead0", subnet, 1)
    client, endpoint = Host.create("client"), Host.create("neighbour")
    for number, pod in enumerate((client, endpoint), 2):
        guest.connect(f"pod{number}", pod, "eth0")
        guest.configure(f"link set pod{number} master fairlead0 up")
        pod.add_address("eth0", subnet, number)
        pod.route("add", None, gateway)
    serve(endpoint, PORT, endpoint.name)
    ports = [{"name": name.lower(), "protocol": name, "containerPort": PORT} for name in ("TCP", "UDP")]
    manifest = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": endpoint.name, "labels": {"app": endpoint.name}},
        "spec": {"nodeName": guest.name, "containers": [{"name": "main", "image": "none", "ports": ports}]},
        "status": {"podIP": endpoint.address},
    }
    case.cluster.api(f"{DEFAULT_NAMESPACE}/pods", manifest)
    return client


@profile("user-namespace-features", "the pod network and policies in an unprivileged container", excluded=NO_IPVS)
def features(case):
    case.build()
    case.start(case.ordinary_flows(), families=(4,))
    guest, agent = start_guest(case)
    case.expect_exit("the node joins", 0, "get", "node/guest")
    case.cluster.cli("network", "enable")
    client = add_pods(case, guest)
    # An external address calls for rules on a bridge with br_netfilter.
    (service,) = case.cluster.create_services("neighbour", externalIPs=["192.0.2.7"])
    for is_filtered in (0, 1):
        guest.set_sysctls({"bridge/bridge-nf-call-iptables": is_filtered})
        paths = case.to_cluster_ip(client, service) + case.to_cluster_ip(case.n2, service)
        case.expect_traffic(f"an endpoint on the client's bridge, with br_netfilter at {is_filtered}", paths)
    case.expect_exit("check passes", 0, "check")

    case.add_backend(guest, "db", PORT)
    only_lan = [{"from": [{"ipBlock": {"cidr": f"{case.lan.address}/32"}}]}]
    case.cluster.apply([policy_manifest("default/db", "db", ingress=only_lan)])
    case.cluster.cli("policy", "mode", "enforce")
    stranger = case.switch.add_host("stranger", 14)
    database = {4: guest.address}
    paths = flows("allowed", case.lan, database, PORT, "db") + flows("denied", stranger, database, PORT)
    case.answer_seconds = 2
    case.expect_traffic("a policy", paths)
    guest.configure("link delete fairlead0")
    stop_guest(case, guest, agent)
