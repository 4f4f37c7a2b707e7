"""The pod network, with each engine, firewall and transport."""

import base64
import ipaddress
import json
import os
import re
import select
import socket
import time

from deploy.harness.case import differs
from deploy.harness.cluster import state_directory
from deploy.harness.namespaces import WORK, cgroup
from deploy.harness.objects import DEFAULT_NAMESPACE, SERVICE_PORT, service_manifest
from deploy.harness.suite import MODES, NO_NFTABLES
from deploy.harness.system import run
from deploy.test.hosts import host_state, node_dns
from deploy.test.hosts.case import INTERNET, LAN, SSH_PORT, HostCase, only
from deploy.test.hosts.catalog import in_debian_kernel, profile, with_conda, with_newer_engines
from deploy.test.hosts.engines import CONTAINER_PORT, IMAGE, Docker, Podman, labels
from deploy.test.hosts.pods import CONDITION, Pods, address_of, create_network
from deploy.test.hosts.profiles.containers import SECOND_NETWORK
from deploy.test.hosts.profiles.firewalls import enable_ufw, start_firewalld
from deploy.test.hosts.profiles.links import NETFILTER_SYSCTLS, balance, create_pool
from deploy.test.hosts.traffic import flows, send, serve

VXLAN_PORT = 7472
EMULATED_ANSWER_SECONDS = 90


def only_emulated(mode):
    return {other: "qemu is slow, so each of its profiles runs in one mode" for other in MODES if other != mode}


def start(case, make_engine, *flags, firewall=None, forwarding=True):
    if case.in_vm:
        # The emulated processor stalls for seconds.
        os.environ["FAIRLEAD_ELECTION_TIMEOUT"] = "5s"
        case.answer_seconds = EMULATED_ANSWER_SECONDS
    case.build(forwarding=forwarding)
    node_dns.serve_upstream(case.lan, INTERNET[4])
    case.set_resolvers(INTERNET[4])
    if firewall:
        firewall(case, SSH_PORT)
    engine = make_engine and make_engine()
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, 1))
    # An engine changes what is forwarded when it gets a network.
    case.start(case.ordinary_flows(forwards=None, filters_input=bool(firewall)))
    case.cluster.program_a_change()
    case.expect("off until asked for", leftovers(case))
    case.cluster.cli("network", "enable", *flags)
    if engine:
        case.n1.run(
            *case.cluster.command, "dns", "install", "--mode=resolv-conf", "--state-dir", state_directory(case.n1)
        )
    before = set(host_state.named_objects(case.n1, case.in_vm))
    pods = Pods(case, engine, "--open-firewall")
    if not forwarding:
        # The engine has turned forwarding on, and with it the kernel has turned redirects off.
        kept = [
            name for name in case.sysctls_before if not name.endswith(("forward", "forwarding", "all/accept_redirects"))
        ]
        case.sysctls_before = {name: case.sysctls_before[name] for name in kept}
    if firewall is start_firewalld:
        added = set(host_state.named_objects(case.n1, case.in_vm)) - before
        case.admin_rules |= {line for line in added if "policy_fairlead-" in line}
    return pods


def leftovers(case):
    listing = case.n1.shell("ip -o link; ip route show proto 175; nft list tables").stdout
    return [line for line in listing.splitlines() if any(f"fairlead-{end}" in line for end in ("vxlan", "wg", "pods"))]


def connect_readers(pods):
    """Returns idle connections between the pods of two nodes, and from a node to the other's pod."""
    web, far = pods.hosts["web"], pods.hosts["far"]
    readers = []
    for client, server in ((web, far), (far, web), (pods.case.n1, far)):
        for family, address in server.ip.items():
            readers.append(client.socket(family, socket.SOCK_STREAM))
            readers[-1].connect((address, CONTAINER_PORT))
    return readers


def still_waiting(readers):
    ended, _, _ = select.select(readers, [], [], 0)
    return [str(reader) for reader in readers if reader not in ended]


def balanced_paths(pods):
    """Paths through LoadBalancer addresses that n1 announces, to a pod on each node."""
    case, paths = pods.case, []
    create_pool(case, case.n1, [LAN[200], LAN[201]])
    for number, name in ((200, "web"), (201, "far")):
        balance(case, f"public-{name}", name)
        for client in (case.lan, pods.hosts["near"], pods.hosts["far"]):
            paths += flows(f"{client.name} -> address of {name}", client, LAN[number], SERVICE_PORT, name)
    return paths


def expect_names(pods):
    case = pods.case
    manifest = service_manifest("headless", (4,), type="ClusterIP", clusterIP="None", selector={"app": "far"})
    case.cluster.api(f"{DEFAULT_NAMESPACE}/services", manifest)
    for name, address in (("far", pods.services["far"].cluster_ip[4]), ("headless", pods.hosts["far"].ip[4])):

        def problems(name=name, address=address):
            found = pods.engine.cli("exec", "near", "/bin/busybox", "nslookup", "-type=a", name, check=False).output
            return [] if address in found.split() else found.splitlines()

        case.eventually(f"a container resolves the short name {name}", problems)


def expect_closed_tunnel(pods):
    """A stranger and a pod, which is masqueraded, wrap frames for VXLAN. The device counts whatever reaches it."""
    case = pods.case

    def count():
        received = json.loads(case.n1.shell("ip -json -s link show fairlead-vxlan").stdout)[0]["stats64"]["rx"]
        return received["packets"] + received["errors"] + received["dropped"]

    def flood(sender):
        before = count()
        with sender.socket(4, socket.SOCK_DGRAM) as client:
            for _ in range(200):
                client.sendto(bytes([8, 0, 0, 0, 0, 0, 74, 0, *[255] * 6, *[2] * 54]), (case.n1.ip[4], VXLAN_PORT))
        return count() - before

    node, *others = (flood(sender) for sender in (case.n2, case.lan, pods.hosts["far"]))
    case.expect("only nodes reach the tunnel", [] if node >= 200 > max(others) * 2 else [f"{node}, others: {others}"])


def expect_ignored_redirect(pods):
    """n2 routes an address of its range back to the LAN, as it does before it has a bridge."""
    case, address = pods.case, str(ipaddress.ip_address(pods.hosts["far"].ip[4]) + 100)
    settings = [(case.n1, "ipv4/conf/all/accept_redirects"), (case.n2, "ipv4/conf/all/send_redirects")]
    before = [host.run("cat", f"/proc/sys/net/{name}").stdout.strip() for host, name in settings]
    for host, name in settings:
        host.set_sysctls({name: 1})
    case.n2.shell(f"ip route add {address} via {case.lan.ip[4]}")
    with case.n1.socket(4, socket.SOCK_DGRAM) as client:
        for _ in range(5):
            client.sendto(b"x", (address, SERVICE_PORT))
            time.sleep(0.1)
    sent = case.n2.run("nstat", "-asz", "IcmpOutRedirects").stdout
    case.expect("n2 sends a redirect", [] if re.search(r"Redirects +[1-9]", sent) else [sent])
    route = case.n1.run("ip", "route", "get", address).stdout
    case.expect("n1 keeps its route", [] if f"via {case.n2.ip[4]} " in route else [route])
    case.n2.shell(f"ip route delete {address}")
    for (host, name), value in zip(settings, before, strict=True):
        host.set_sysctls({name: value})


@profile("pods-firewalld", "the pod network under firewalld", NO_NFTABLES, engine=Docker, firewall=start_firewalld)
@profile("pods-podman-firewalld", "the same with Podman", NO_NFTABLES, engine=Podman, firewall=start_firewalld)
@profile("pods-ufw", "the pod network under ufw", NO_NFTABLES, engine=Docker, firewall=enable_ufw)
@profile("pods-podman", "the pod network with Podman", NO_NFTABLES, engine=Podman)
@profile("pods-docker", "the pod network with Docker", NO_NFTABLES, engine=Docker)
def every_path(case, engine, firewall=None):
    pods = start(case, engine, firewall=firewall, forwarding=False)
    balanced = balanced_paths(pods)
    pods.expect_working("direct routes", balanced)
    expect_names(pods)
    expect_ignored_redirect(pods)
    again = create_network(case.n1, pods.engine.command[0]).output
    case.expect("creating the network again changes nothing", [] if again.count("\n") == 0 else [again])
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, 0))
    pods.expect_working("without br_netfilter", balanced)
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, 1))
    pods.set_transport("vxlan", "fairlead-vxlan")
    pods.expect_working("VXLAN", balanced)
    expect_closed_tunnel(pods)
    expect_no_doubt(case)
    traced = case.cluster.cli("trace", "n1", "default/far:80").stdout
    case.expect("trace names the tunnel", [] if "on node n2" in traced and "VXLAN" in traced else [traced])
    pods.finish()


@profile("pods-restarts", "the pod network with drift, restarts and a reboot", NO_NFTABLES)
def restarts(case):
    pods = start(case, Docker, "--transport=vxlan")
    pods.expect_working("at first")
    for damage in (
        "ip link delete fairlead-vxlan",
        "ip route flush proto 175; ip neighbour flush dev fairlead-vxlan nud permanent",
        "ip address flush dev fairlead-vxlan scope global; ip link set fairlead-vxlan mtu 1300",
        "nft delete table inet fairlead-pods; nft delete table bridge fairlead-pods",
        "nft flush set inet fairlead-pods ip-pods",
    ):
        case.n1.shell(damage)
        case.expect_traffic(f"after `{damage}`", pods.paths())
    case.agents[case.n1].restart()
    case.expect_traffic("after a restart of the agent", pods.paths(), settle=False)
    pods.replace_containers(pods.engine.restart)
    pods.expect_working("after a restart of Docker")
    # Docker moves the default route to the network that is first by name.
    pods.engine.create_network("backend", SECOND_NETWORK, ipv6=True)
    pods.engine.cli("network", "connect", "backend", "web")
    both = pods.direct(pods.hosts["web"], "far") + pods.direct(pods.hosts["far"], "web")
    case.expect_traffic("a container on two networks", only(4, both))
    pods.hosts["web"].set_sysctls({"ipv4/conf/all/rp_filter": 1})
    case.eventually("check finds its strict rp_filter", lambda: missing("default/web", case.report("check")))
    pods.replace_containers(lambda: pods.engine.cli("network", "rm", "backend"))

    readers = connect_readers(pods)
    case.cluster.cli("network", "disable")
    case.eventually("disabling resets the clients that only read", lambda: still_waiting(readers))
    case.eventually("disabling leaves only the guard", lambda: set(leftovers(case)) ^ {"table inet fairlead-pods"})
    case.expect_traffic("a network that is left", flows("a stranger", case.lan, pods.hosts["web"].ip, CONTAINER_PORT))
    has_warned = "not ready on every node" in case.cluster.cli("network", "enable").output
    status = case.cluster.cli("network", "status", check=False)
    case.expect("enable waits for the nodes, or warns", [] if has_warned or status.returncode == 0 else [status.output])
    pods.expect_working("enabled again")

    readers = connect_readers(pods)
    case.agents[case.n1].stop()
    case.agents[case.n1].cleanup()
    case.eventually("a cleanup resets them too", lambda: still_waiting(readers))
    case.agents[case.n1].start()
    pods.expect_working("after a cleanup and a start")

    case.cluster.program_a_change()
    case.agents[case.n1].stop()
    case.server.stop()
    case.n1.shell("ip link del fairlead-vxlan; for f in inet bridge; do nft delete table $f fairlead-pods; done")
    case.agents[case.n1].start()
    case.expect_traffic("after a reboot without servers", pods.paths())
    pods.finish()


@profile("pods-health", "the pod network with a closed port and a wrong MTU", NO_NFTABLES)
def health(case):
    pods = start(case, None, "--transport=vxlan")
    pods.expect_working("at first")
    case.lan.shell("nft 'add table bridge path; add chain bridge path cross { type filter hook forward priority 0; }'")
    for name, rule, reason in (
        ("a closed port", f"udp dport {VXLAN_PORT}", "Unreachable"),
        ("a path that carries only 1400 bytes", "meta length > 1400", "FullSizeLost"),
    ):
        case.lan.shell(f"nft 'flush chain bridge path cross; add rule bridge path cross {rule} drop'")
        pods.expect_reason(name, reason)
        case.expect_diagnosis(name, pods.services["far"], CONDITION)
    case.cluster.cli("network", "enable", "--mtu=1400")
    pods.expect_reason("with --mtu", "BridgeMtu")
    case.lan.shell("nft delete table bridge path")
    case.cluster.cli("network", "enable", "--mtu=9000")
    pods.expect_reason("with an MTU that the link lacks", "LinkMtu")
    case.cluster.cli("network", "enable", "--mtu=0")
    pods.expect_reason("with the right MTU", "ProbesPass")
    refused = case.cluster.cli("network", "enable", "--node-prefix=30", check=False).output
    case.expect("an error names its flag", [] if "--node-prefix" in refused else [refused])

    for name, rule in (
        ("a firewall that forwards only Services' traffic", "ct status ! dnat"),
        ("a firewall that stops pods' own connections", 'iifname "fairlead0" ct state new ct status ! dnat'),
    ):
        case.n1.shell(
            f"nft 'table inet admin {{ chain cross {{ type filter hook forward priority 0; {rule} drop; }}; }}'"
        )
        case.eventually(f"{name}: the status names it", lambda: missing("admin", case.report("network", "status")))
        case.expect_exit(f"{name}: check exits 1", 1, "check")
        case.n1.shell("nft delete table inet admin")
        expect_healthy(case, f"without {name}")
    spare_node_behind_nat(pods)
    pods.finish()


def spare_node_behind_nat(pods: Pods) -> None:
    """No other node reaches the NodePorts of a node behind NAT. That is a fault only if its agent does not say so."""
    case, node_port = pods.case, 31999
    case.cluster.apply([service_manifest("open", [4], type="NodePort", selector={"app": "web"}, nodePort=node_port)])
    closed = f"ip daddr {case.n2.ip[4]} tcp dport {node_port} drop"
    case.lan.shell(f"nft 'table bridge nat {{ chain cross {{ type filter hook forward priority 0; {closed}; }}; }}'")
    case.eventually("a closed NodePort is a fault", lambda: missing("ServicePathAvailable fails", case.report("check")))
    case.agents[case.n2].restart("--wireguard-keepalive=25")
    case.expect_exit("but not behind NAT", 0, "check")
    case.expect_exit("nor for why", 0, "why", "open")
    case.lan.shell("nft delete table bridge nat")


def expect_no_doubt(case: HostCase) -> None:
    lines = case.report("check").stdout.splitlines()
    case.expect("no rule is in doubt", [line for line in lines if "ConfinementUncertain" in line])


def missing(text, result):
    return [] if text in result.output else [result.output]


def expect_healthy(case, name):
    def problems():
        status = case.report("network", "status")
        return [status.output] if status.returncode else []

    case.eventually(f"{name}: the network is healthy", problems)


@profile("pods-no-ipv6", "a dual-stack pod network with a host that has IPv6 turned off", NO_NFTABLES)
def without_ipv6(case):
    pods = start(case, None, "--transport=vxlan")
    pods.expect_working("at first")
    case.agents[case.n2].stop()
    case.n2.set_sysctls({"ipv6/conf/all/disable_ipv6": 1, "ipv6/conf/default/disable_ipv6": 1})
    case.agents[case.n2].flags[1] = case.n2.ip[4]
    case.agents[case.n2].start()
    case.expect_traffic("IPv4", only(4, pods.between_pods()))
    case.eventually(
        "no route leads to its IPv6 range", lambda: case.n1.shell("ip -6 route show proto 175").stdout.split()
    )
    expect_healthy(case, "with IPv4 only")
    case.n1.configure("link delete fairlead0")
    case.lasting_paths = []


@profile("pods-compose", "Compose with the pod network as an external network", NO_NFTABLES)
def compose(case):
    pods = start(case, Docker)
    service = {
        "image": IMAGE,
        "command": "/bin/busybox sleep 3600",
        "cgroup_parent": cgroup(),
        "stop_signal": "KILL",
        "labels": [label.removeprefix("--label=") for label in labels("shop")],
    }
    project = {"services": {"shop": service}, "networks": {"default": {"name": "fairlead", "external": True}}}
    (WORK / "compose.yaml").write_text(json.dumps(project))
    command = ("docker-compose", "--project-name=app", "--file", WORK / "compose.yaml")
    run(*command, "up", "--detach", "--scale", "shop=2")
    replicas = run(*command, "ps", "--quiet").stdout.split()
    for replica in replicas:
        serve(pods.engine.host_of(replica), CONTAINER_PORT, "shop")
    (shop,) = case.cluster.create_services("shop")
    wanted = {(ip, True) for replica in replicas for ip in address_of(pods.engine, replica).values()}
    case.eventually(
        "two replicas are endpoints", lambda: [str(item) for item in wanted ^ set(case.cluster.endpoints(shop))]
    )
    case.expect_traffic("to the replicas", case.paths(shop) + case.to_cluster_ip(pods.hosts["far"], shop))
    run(*command, "down")
    pods.finish()


@profile("pods-released", "the pod network with a host that returns after its range was released", NO_NFTABLES)
def released(case):
    pods = start(case, None)
    pods.expect_working("at first")
    case.agents[case.n2].stop()
    case.cluster.cli("delete", "node", "n2")
    case.cluster.cli("network", "release", "n2")
    case.agents[case.n2].start("--pod-cidr=10.99.0.0/24")
    case.cluster.program_a_change()
    case.expect_exit("check exits 1", 1, "check")
    case.eventually("its pods are no endpoints", lambda: case.cluster.endpoints(pods.services["far"]))
    case.expect_traffic("they stay closed", flows("a stranger", case.lan, pods.hosts["far"].ip, CONTAINER_PORT))
    case.n1.configure("link delete fairlead0")
    case.lasting_paths = []


@profile("pods-ipvs", "the pod network with IPVS, in Debian's kernel", excluded=only_emulated("ipvs"))
def ipvs(case):
    """`check` is left out, because on a busy machine the emulated agents do not answer it in time."""
    pods = start(case, None)
    paths = pods.paths() + balanced_paths(pods)
    for transport, device in (("auto", "eth0"), ("vxlan", "fairlead-vxlan")):
        pods.set_transport(transport, device)
        case.expect_traffic(transport, paths)
        pods.expect_sources(transport)
    pods.finish()


@profile("pods-wireguard", "the pod network with WireGuard, in Debian's kernel", excluded=only_emulated("nftables"))
def wireguard(case):
    pods = start(case, None)
    pods.set_transport("wireguard", "fairlead-wg")
    expect_healthy(case, "WireGuard")
    rules = "ip saddr 10.244.0.0/14 counter; ip daddr 10.244.0.0/14 counter; ip6 saddr fd00:244::/48 counter"
    chain = f"chain cross {{ type filter hook forward priority 0; {rules}; udp dport {VXLAN_PORT} counter; }};"
    case.lan.shell(f"nft 'table bridge tap {{ {chain} }}'")
    pods.expect_working("WireGuard")

    key = state_directory(case.n1) / "wireguard.key"
    old = key.read_text().strip()
    stored = b"".join(file.read_bytes() for file in case.server.data.rglob("*") if file.is_file())
    case.expect("the private key stays on its node", ["the server has it"] if is_in(old, stored) else [])
    key.unlink()
    case.agents[case.n1].restart()
    pods.expect_working("with a new key")

    # n2 now has another source port, which n1 cannot know and to which it cannot open a connection.
    nat = "chain out { type nat hook postrouting priority 0; udp sport 7473 masquerade to :40000; };"
    closed = "chain in { type filter hook input priority 0; udp dport 7473 ct state new drop; };"
    case.n2.shell(f"nft 'table inet nat {{ {nat} {closed} }}'; conntrack --delete -p udp || true")
    case.agents[case.n2].restart("--wireguard-keepalive=1")
    case.expect_traffic("a node behind NAT", pods.between_pods())
    # With a forwarded port, n1 sends first. Without its device, it has forgotten where n2's packets came from.
    forward = "chain forward { type nat hook prerouting priority 0; udp dport 40000 redirect to :7473; };"
    closed = closed.replace("ct state new", "ct status ! dnat ct state new")
    case.n2.shell(f"nft 'delete table inet nat; table inet nat {{ {nat} {forward} {closed} }}'")
    case.agents[case.n2].restart(f"--wireguard-endpoint={case.n2.ip[4]}:40000", "--wireguard-keepalive=0")
    case.n2.shell("conntrack --delete -p udp || true")
    case.n1.shell("ip link delete fairlead-wg")
    case.expect_traffic("a node behind a forwarded port", pods.between_pods())
    expect_roaming(pods)

    for agent in case.agents.values():
        agent.stop()
    case.n1.shell(f"ip link set fairlead-wg down; ip route add {pods.hosts['far'].ip[4]} via {case.n2.ip[4]}")
    attempts = pods.direct(pods.hosts["web"], "far") + pods.direct(case.n1, "far")
    arrived = [str(flow) for flow, outcome in send(attempts, 2).items() if outcome.delivered]
    case.expect("nothing passes a broken tunnel", arrived)
    counters = [line for line in case.lan.shell("nft list table bridge tap").stdout.splitlines() if "counter" in line]
    case.expect("no clear text crosses the link", [line for line in counters if "packets 0 " not in line])
    case.n1.shell(f"ip route del {pods.hosts['far'].ip[4]}; ip link delete fairlead0")
    case.lasting_paths = []


def expect_roaming(pods):
    """n2's packets come from another port than it has announced. n1 must keep what WireGuard learns from them."""
    case = pods.case
    nat = "chain out { type nat hook postrouting priority 0; udp sport 7473 masquerade to :40001; };"
    case.n2.shell(f"nft 'delete table inet nat; table inet nat {{ {nat} }}'; conntrack --delete -p udp || true")
    closed = "chain in { type filter hook input priority 0; udp dport 40000 counter drop; };"
    case.n2.shell(f"nft 'table inet old {{ {closed} }}'")
    case.expect_traffic("a node that has roamed", pods.between_pods())
    before = case.n2.shell("nft list table inet old").stdout
    two_syncs = time.monotonic() + 12
    while time.monotonic() < two_syncs:
        send(pods.direct(case.n1, "far"), 1)
    case.expect("nothing goes to its old port", differs(case.n2.shell("nft list table inet old").stdout, before))


@profile("pods-wireguard-nat", "two WireGuard nodes behind one NAT", excluded=only_emulated("nftables"))
def behind_one_nat(case):
    """Both announce a port at the router's outer address, which the router does not forward from inside."""
    pods = start(case, None)
    for port, agent in enumerate(case.agents.values(), 40001):
        agent.restart(f"--wireguard-endpoint={INTERNET[4]}:{port}")
    pods.set_transport("wireguard", "fairlead-wg")
    case.expect_traffic("between their pods", pods.between_pods())
    pods.finish()


def is_in(key, data):
    return key.encode() in data or base64.b64decode(key) in data


with_conda("pods-compose", "docker-compose")
with_newer_engines("pods-docker", "pods-podman")
in_debian_kernel("pods-ipvs", "pods-wireguard", "pods-wireguard-nat")
