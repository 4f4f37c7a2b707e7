"""The firewall commands that `check` prints: they repair the nodes' traffic, and admit nobody else."""

from collections.abc import Callable

from deploy.harness.cluster import Agent
from deploy.harness.network import Host, Subnet
from deploy.harness.suite import NO_NFTABLES
from deploy.test.hosts import diagnosis
from deploy.test.hosts.case import INTERNET, LAN, LOCAL_PORT, SSH_PORT, HostCase
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.engines import Docker
from deploy.test.hosts.profiles import pod_network
from deploy.test.hosts.profiles.firewalls import IPTABLES, enable_ufw, expect_fix_works, start_firewalld
from deploy.test.hosts.traffic import Flow, flows

# A provider's segment, which the nodes share with other customers.
PUBLIC = Subnet("198.51.100.0/24", "2001:db8:100::/64")
Firewall = Callable[[HostCase, int], None]


def enable_nftables(case: HostCase, port: int) -> None:
    accepted = ["iif lo", "ct state established,related", "meta l4proto { icmp, ipv6-icmp }", f"th dport {port}"]
    rules = "; ".join(f"{match} accept" for match in accepted)
    chain = f"chain input {{ type filter hook input priority filter; policy drop; {rules}; }}"
    case.n1.run("nft", "-f", "-", stdin=f"table inet filter {{\n{chain}\n}}\n")


def enable_iptables(case: HostCase, port: int) -> None:
    accepted = ["-i lo", "-m conntrack --ctstate ESTABLISHED,RELATED", "-p icmp", "-p ipv6-icmp"]
    accepted += [f"-p {protocol} --dport {port}" for protocol in ("tcp", "udp")]
    for program in IPTABLES.values():
        case.n1.shell("; ".join(f"{program} -A INPUT {match} -j ACCEPT" for match in accepted))
        case.n1.run(program, "-P", "INPUT", "DROP")


def start_backend(case: HostCase, enable: Firewall, lan: Subnet) -> Host:
    """Starts a backend on n1, whose firewall closes its port. Returns a neighbour that is not a node."""
    case.build(lan=lan)
    neighbour = case.switch.add_host("neighbour", 66)
    enable(case, SSH_PORT)
    case.start(case.ordinary_flows(forwards=None, filters_input=True))
    case.add_backend(case.n1, "local", LOCAL_PORT)
    (case.local,) = case.cluster.create_services("local")
    case.expect_traffic("from the backend's own node", case.to_cluster_ip(case.n1, case.local))
    return neighbour


def kept_out(case: HostCase, client: Host, sources: dict[int, str] | None = None) -> list[Flow]:
    """The client reaches a port that is open to all, but not the backend's."""
    control = flows(f"{client.name} -> an open port", client, case.n1.ip, SSH_PORT, "n1", sources=sources)
    return control + flows(f"{client.name} -> the backend's port", client, case.n1.ip, LOCAL_PORT, sources=sources)


def add_node(case: HostCase) -> Host:
    node = case.switch.add_host("n3", 13)
    flags = ["--node-ip", ",".join(node.ip.values()), "--container-socket=off", "--systemd=off"]
    case.agents[node] = Agent(case.cluster, node, "iptables", *flags).start()
    return node


@profile("advice-iptables", "the same with plain iptables", enable=enable_iptables)
@profile("advice-nftables", "the same with plain nftables", NO_NFTABLES, enable=enable_nftables)
@profile("advice-firewalld", "the same with firewalld", enable=start_firewalld)
@profile("advice-ufw", "on a public segment, the advised ufw rules admit each node and no neighbour", enable=enable_ufw)
def public_segment(case: HostCase, enable: Firewall) -> None:
    neighbour = start_backend(case, enable, PUBLIC)
    strangers = kept_out(case, neighbour) + kept_out(case, case.lan, INTERNET)
    expect_fix_works(case, "the port is closed", case.local, case.to_cluster_ip(case.n2, case.local))
    case.expect_traffic("strangers stay out", strangers)
    expect_fix_works(case, "a node is added", case.local, case.to_cluster_ip(add_node(case), case.local))
    case.expect_traffic("strangers still stay out", strangers)


@profile("advice-private", "on a private subnet, one advised rule also admits later nodes")
def private_subnet(case: HostCase) -> None:
    start_backend(case, enable_ufw, LAN)
    expect_fix_works(case, "the port is closed", case.local, case.to_cluster_ip(case.n2, case.local))
    case.expect_traffic("the Internet stays out", kept_out(case, case.lan, INTERNET))
    case.expect_working("a node is added", case.to_cluster_ip(add_node(case), case.local))


@profile("advice-own-endpoint", "a node's own endpoint under deny outgoing", {"ipvs": "IPVS sends it through lo"})
def own_endpoint(case: HostCase) -> None:
    start_backend(case, enable_ufw, LAN)
    allowed = [case.lan.ip, case.n2.ip, INTERNET]
    rules = "".join(f"ufw allow out to {ip}; " for addresses in allowed for ip in addresses.values())
    case.n1.shell(rules + f"ufw allow from {LAN.cidr[4]} to any port {LOCAL_PORT}; ufw default deny outgoing")
    paths = case.to_cluster_ip(case.n1, case.local)
    case.expect("the default blocks it", [] if case.failing(paths) else ["the endpoint still answers"])
    expect_fix_works(case, "outgoing traffic is denied", case.local, paths)


@profile("advice-outgoing", "the pod network under ufw's default deny outgoing", NO_NFTABLES)
def deny_outgoing(case: HostCase) -> None:
    pods = pod_network.start(case, Docker, "--transport=vxlan", firewall=enable_ufw)
    to_pods = case.to_cluster_ip(case.n1, pods.services["web"]) + case.to_cluster_ip(case.n1, pods.services["far"])
    case.expect_traffic("at first", to_pods)
    networks = [*LAN.cidr.values(), *INTERNET.values()]
    case.n1.shell("".join(f"ufw allow out to {network}; " for network in networks) + "ufw default deny outgoing")
    case.expect("the default blocks something", [] if case.failing(to_pods) else ["the pods still answer"])
    expect_fix_works(case, "outgoing traffic is denied", pods.services["far"], to_pods)
    rules = case.n1.run("ufw", "show", "added").stdout.splitlines()
    case.expect("no rule is for a single pod", [rule for rule in rules if pods.hosts["far"].ip[4] in rule])
    case.expect("nothing is left to advise", diagnosis.firewall_commands(case.report("check")))
    pods.expect_working("with the advised rules")
    pods.finish()
