"""A tour of the features with the kernel, nft and iptables of other Debian releases."""

import json

from deploy.harness.objects import SERVICE_PORT, policy_manifest
from deploy.harness.sandbox import BINARY
from deploy.harness.suite import MODES
from deploy.test.hosts.case import LAN
from deploy.test.hosts.catalog import in_debian_kernel, profile
from deploy.test.hosts.engines import CONTAINER_PORT
from deploy.test.hosts.profiles.pod_network import start
from deploy.test.hosts.traffic import flows, send

# Each release with the data plane that `--mode auto` selects there, and the one for a kernel without IPVS.
RELEASES = {11: ("bullseye", "ipvs", "iptables"), 13: ("trixie", "nftables", "nftables")}


def tour(case):
    pods = start(case, None)
    said = case.n1.run(BINARY, "check", "--pre", check=False).stdout.splitlines()
    case.expect("check --pre misses no feature", [line for line in said if "will have no" in line])
    if case.in_vm:
        (choice,) = [line for line in said if "--mode auto)" in line]
        case.expect("it names the data plane", [] if case.mode in choice.lower() else [choice])
    case.expect_traffic("Services and pods", pods.paths())
    case.expect_node_dns("names", pods.hosts["web"])
    expect_counted(pods)
    pods.set_transport("vxlan", "fairlead-vxlan")
    case.n1.configure("link delete fairlead-vxlan")
    case.expect_traffic("through a rebuilt tunnel", pods.paths())
    expect_load_balancer(pods)
    expect_policy(pods)
    pods.finish()


def expect_counted(pods):
    case = pods.case

    def problems():
        send(case.to_cluster_ip(case.n1, pods.services["far"]))
        report = case.report("top", "--once", "--window=60s")
        rows = json.loads(report.stdout or "{}").get("ports", [])
        return [] if any(row["service"] == "far" and row["connections"] for row in rows) else [report.output]

    case.eventually("top counts connections", problems)


def expect_load_balancer(pods):
    case, address = pods.case, LAN[200][4]
    case.cluster.cli("create", "addresspool", "lan", f"--addresses={address}/32")
    case.cluster.create_services("front", families=(4,), type="LoadBalancer", selector={"app": "far"})
    case.expect_traffic("a LoadBalancer address", flows("a client", case.lan, {4: address}, SERVICE_PORT, "far"))


def expect_policy(pods):
    case = pods.case
    from_web = [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]
    case.cluster.apply([policy_manifest("default/far", "far", ingress=from_web)])
    case.cluster.cli("policy", "mode", "enforce", check=False)
    denied = flows("near -> far", pods.hosts["near"], pods.hosts["far"].ip, CONTAINER_PORT)
    case.expect_traffic("under a policy", denied + pods.direct(pods.hosts["web"], "far"))
    case.cluster.cli("delete", "networkpolicy", "far")
    case.expect_traffic("without it", pods.paths())


def all_but(mode):
    return {other: f"this host gets {mode} mode" for other in MODES if other != mode}


for number, (release, mode, fallback) in RELEASES.items():
    summary = f"all features with Debian {number}'s nft"
    profile(f"debian-{number}-tools", summary, all_but(fallback), nft_suite=release)(tour)
    profile(f"debian-{number}", f"the same in Debian {number}'s kernel", all_but(mode), nft_suite=release)(tour)
    in_debian_kernel(f"debian-{number}", release=release)
