"""The pod network on hosts that are set up in ordinary ways, and on hosts that harm it in unusual ones."""

import ipaddress
import json

from deploy.harness.case import differs
from deploy.harness.cluster import Agent
from deploy.harness.suite import NO_NFTABLES
from deploy.test.hosts import diagnosis
from deploy.test.hosts.case import SSH_PORT
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.engines import CONTAINER_PORT
from deploy.test.hosts.pods import CONDITION, range_of
from deploy.test.hosts.profiles.pod_network import VXLAN_PORT, expect_healthy, missing, start
from deploy.test.hosts.traffic import flows, send


@profile("pods-hosts", "the pod network with policy routing, absent pods and a small MTU", NO_NFTABLES)
def ordinary_hosts(case):
    pods = start(case, None, "--transport=vxlan")
    pods.expect_working("at first")
    expect_untracked_tunnel(case)
    expect_absent_pods_refused(pods)
    expect_source_routing(pods)
    expect_small_mtu_contained(pods)
    pods.finish()


def expect_untracked_tunnel(case):
    def tracked():
        case.n1.shell(f"conntrack --delete -p udp --dport {VXLAN_PORT} || true")
        send(case.lasting_paths)
        return case.n1.shell(f"conntrack --dump -p udp --dport {VXLAN_PORT}").stdout.splitlines()

    case.eventually("the tunnel's packets are not tracked", tracked)


def expect_absent_pods_refused(pods):
    case = pods.case
    unused = {4: "10.247.255.9", 6: "fd00:244:0:fff0::9"}
    count = "; ".join(f"ip{'6' * (family == 6)} daddr {ip} counter" for family, ip in unused.items())
    case.lan.shell(f"nft 'table inet tap {{ chain in {{ type filter hook prerouting priority 0; {count}; }}; }}'")
    paths = [flow for host in (case.n1, pods.hosts["web"]) for flow in flows(host.name, host, unused, CONTAINER_PORT)]
    waiting = [str(flow) for flow, outcome in send(paths).items() if outcome.error == "no answer"]
    case.expect("a connection to an absent pod is refused", waiting)
    counters = [line for line in case.lan.shell("nft list table inet tap").stdout.splitlines() if "counter" in line]
    case.expect("its packets stay on the host", [line for line in counters if "packets 0 " not in line])
    case.lan.add_loopback_address(unused)
    case.expect_traffic(
        "from a machine with such an address", flows("lan", case.lan, case.n1.ip, SSH_PORT, "n1", sources=unused)
    )


def expect_source_routing(pods):
    """The usual set-up of a host with several interfaces: what comes from an address leaves by that one's gateway."""
    case = pods.case

    def change(verb):
        for family, address in case.n1.ip.items():
            case.n1.shell(f"ip -{family} route {verb} default via {case.lan.ip[family]} table 100")
            case.n1.shell(f"ip -{family} rule {verb} from {address} table 100")

    change("add")
    case.expect_traffic("with a rule for the node's address", pods.paths())
    change("delete")


def expect_small_mtu_contained(pods):
    case = pods.case
    small = case.switch.add_host("small", 13)
    small.configure("link set eth0 mtu 1280")
    flags = ["--node-ip", ",".join(small.ip.values()), "--container-socket=off", "--systemd=off"]
    Agent(case.cluster, small, case.mode, *flags).start()
    route = ("ip", "route", "show", range_of(case, small).cidr[4])
    case.eventually("n1 knows the new node", lambda: [] if case.n1.run(*route).stdout else ["it has no route"])
    case.expect_traffic("between the other nodes", pods.between_pods(), settle=False)
    full_size = ("busybox", "ping", "-c1", "-s1372", pods.hosts["far"].ip[6])
    case.expect("with packets of full size", differs(pods.hosts["web"].run(*full_size, check=False).returncode, 0))
    case.eventually("the status gives its MTU", lambda: missing("MTU 1280", case.report("network", "status")))
    case.eventually("and blames no other node", lambda: differs(set(blamed(case)), {"small"}))


def blamed(case):
    """Returns the reason for each node whose pod network is reported as not in order."""
    reasons = {}
    for node in case.cluster.api("/api/v1/nodes")["items"]:
        for condition in node["status"].get("conditions", []):
            if condition["type"] == CONDITION and condition["reason"] != "ProbesPass":
                reasons[node["metadata"]["name"]] = condition["reason"]
    return reasons


def hidden_faults(subnet):
    """Returns {name: (commands that cause a fault, those that repair it)}. No evaluation of rules finds these."""
    pods4, pods6 = subnet.cidr[4], subnet.cidr[6]
    outside = ipaddress.ip_network("192.0.0.0/2")

    def rule(family, selector):
        return tuple(f"ip -{family} rule {verb} pref 1 {selector} blackhole" for verb in ("add", "delete"))

    def bridge(hook, match):
        chain = f"chain hidden {{ type filter hook {hook} priority -400; {match} drop; }}"
        return f"nft 'table bridge admin {{ {chain}; }}'", "nft delete table bridge admin"

    return {
        "nothing reaches the bridge's ports": bridge("output", f"ip daddr {pods4}"),
        "IPv6 from containers is dropped": bridge("input", f"ip6 saddr {pods6} meta l4proto tcp"),
        "ClusterIPs are dropped on the bridge": bridge("prerouting", "ip daddr 10.96.0.0/12"),
        "outside networks have no route": rule(4, f"from {pods4} to {outside}"),
        "ARP is dropped": bridge("input", "ether type arp"),
    }


def expect_fault_found(case, node, name, fault):
    """Causes the fault, and requires that `check` fails for `node` alone."""
    cause, repair = fault
    node.shell(cause)

    def problems():
        report = case.report("check")
        wrong = [json.dumps(finding) for finding in diagnosis.findings(report, "wrong")]
        is_named = any(node.name in finding for finding in wrong)
        return [] if report.returncode == 1 and is_named else diagnosis.describe(report)

    case.eventually(f"{name}: check fails and names {node.name}", problems)
    case.expect_exit(f"{name}: network status fails", 1, "network", "status")
    case.eventually(f"{name}: no other node is blamed", lambda: differs(set(blamed(case)), {node.name}))
    node.shell(repair)
    case.eventually(f"after {name}: no node is blamed", lambda: differs(blamed(case), {}))


@profile("pods-hidden-faults", "faults of the pod network that only packets from a bridge show", NO_NFTABLES)
def faults_at_the_bridge(case):
    pods = start(case, None, "--transport=vxlan")
    pods.expect_working("at first")
    for name, fault in hidden_faults(range_of(case, case.n2)).items():
        expect_fault_found(case, case.n2, name, fault)
    expect_healthy(case, "without a fault")
    pods.finish()
