"""Random NetworkPolicies over every kind of pod and every way in, compared with an independent oracle.

POLICY_SEEDS, such as `1-200`, selects other sets of policies.
"""

import json
import os
import random
import re
from dataclasses import replace
from functools import partial

from deploy.harness.arguments import seed_list
from deploy.harness.case import differs
from deploy.harness.downloads import python_prefix
from deploy.harness.network import FAMILIES, family_of, with_port
from deploy.harness.objects import policy_manifest
from deploy.harness.sandbox import BINARY
from deploy.harness.suite import NO_NFTABLES, Download
from deploy.test.hosts.case import DATABASE_PORT, INTERNET, LAN
from deploy.test.hosts.catalog import PROFILES, in_debian_kernel, profile
from deploy.test.hosts.engines import Docker, Podman
from deploy.test.hosts.policy_cluster import NAMESPACES, Attempt, PolicyCluster, app, blocked, with_fixed_port
from deploy.test.hosts.policy_oracle import Oracle
from deploy.test.hosts.profiles.links import NETFILTER_SYSCTLS
from deploy.test.hosts.profiles.pod_network import only_emulated

# None has the address of a node or a pod, because the oracle never matches a pod by its address.
BLOCKS = [
    {"cidr": "203.0.113.0/24", "except": ["203.0.113.0/25"]},
    {"cidr": "203.0.113.0/24", "except": ["203.0.113.192/28"]},
    {"cidr": f"{LAN[0][4]}/29"},
    {"cidr": "2001:db8::/32", "except": ["2001:db8:1::/48"]},
    {"cidr": f"{LAN[0][6]}/125"},
]
PORTS = [
    {"port": "tcp"},
    {"port": "udp", "protocol": "UDP"},
    {"port": "udp"},
    {"port": 80},
    {"port": 80, "protocol": "UDP"},
    {"port": 8003},
    # The outer number of a published port, which opens nothing.
    {"port": 18001},
    {"port": DATABASE_PORT, "endPort": 8002},
    {"protocol": "UDP"},
    {"protocol": "SCTP"},
]
TRACES_PER_SEED = 4


def random_policies(rng, apps):
    def selector(key, values):
        listed = {"key": key, "operator": rng.choice(["In", "NotIn"]), "values": rng.sample(values, len(values) // 2)}
        return rng.choice([{}, {"matchLabels": {key: rng.choice(values)}}, {"matchExpressions": [listed]}])

    def peer():
        pods, namespaces = {"podSelector": selector("app", apps)}, {"namespaceSelector": selector("ns", NAMESPACES)}
        return rng.choice([pods, namespaces, pods | namespaces, {"ipBlock": rng.choice(BLOCKS)}])

    def rule(side):
        fields = {side: [peer() for _ in range(rng.randint(0, 3))], "ports": rng.sample(PORTS, rng.randint(0, 3))}
        return {name: items for name, items in fields.items() if items}

    policies = []
    for number in range(rng.randint(2, 5)):
        sides = rng.choice([{"ingress": "from"}, {"egress": "to"}, {"ingress": "from", "egress": "to"}])
        rules = {direction: [rule(side) for _ in range(rng.randint(0, 2))] for direction, side in sides.items()}
        path = f"{rng.choice(['default', *NAMESPACES])}/p{number}"
        policies.append(policy_manifest(path, podSelector=selector("app", apps), **rules))
    # The oracle leaves IPv6 out unless a policy has such a block.
    return [*policies, policy_manifest("default/ipv6", "absent", ingress=[{"from": [{"ipBlock": BLOCKS[-1]}]}])]


def trace_problems(cluster, attempt, is_allowed):
    flow = attempt.flow
    target = f"{with_port(flow.address, flow.port)}/{flow.protocol}"
    findings = json.loads(cluster.case.report("trace", cluster.pods[attempt.source].path, target).stdout)["policies"]
    return [f"{flow}: {findings}"] if (" may connect " in findings[0]["text"]) != is_allowed else []


def compare_with_oracle(cluster, first_seed):
    cluster.add_unpublished("worker")
    cluster.add_exposed("exposed", 8005)
    case, attempts = cluster.case, cluster.working_attempts()
    with_object = cluster.pods.keys() - {"worker"}
    traceable = [a for a in attempts if a.source in with_object and a.way in ("direct", "ClusterIP", "outwards")]
    before = cluster.disturbances()
    cluster.cli("policy", "mode", "enforce")
    deny_known_flows(cluster, attempts)
    first_seed += 100 * (case.mode == "iptables")
    for seed in seed_list(os.environ.get("POLICY_SEEDS", f"{first_seed}-{first_seed + (2 if case.short else 14)}")):
        rng = random.Random(seed)
        policies = random_policies(rng, list(cluster.pods))
        oracle = Oracle(cluster, policies)
        cluster.set_policies(*policies)
        problems = cluster.differences(attempts, oracle.allows)
        for attempt in rng.sample(traceable, TRACES_PER_SEED):
            problems += trace_problems(cluster, attempt, oracle.allows(attempt))
        if not case.expect(f"seed {seed}", problems and [json.dumps(policies), *problems]):
            break
    cluster.expect_undisturbed(before)
    catch_broken_rules(cluster, attempts)
    compare_beside_broken_node(cluster, attempts, random.Random(seed))
    cluster.finish()


def deny_known_flows(cluster: PolicyCluster, attempts: list[Attempt]) -> None:
    """A datagram gains nothing from an earlier one with its ports, which conntrack or a bridge's set remembers."""
    datagrams = [replace(a, flow=with_fixed_port(a.flow)) for a in attempts if a.flow.protocol == "UDP"]
    to_pods = [attempt for attempt in datagrams if attempt.destination in cluster.pods]
    from_pods = [attempt for attempt in datagrams if attempt.source in cluster.pods]
    for direction, tried in (("ingress", to_pods), ("egress", from_pods)):
        for rules, is_allowed in (([{}], True), ([], False)):
            cluster.set_policies(*(policy_manifest(f"{name}/all", **{direction: rules}) for name in NAMESPACES))
            problems = cluster.differences(tried, lambda _, is_allowed=is_allowed: is_allowed)
            cluster.case.expect(f"the same ports, {direction} {'allowed' if is_allowed else 'denied'}", problems)
    saved = cluster.case.n1.run("nft", "list table bridge fairlead-policy").stdout
    checked = cluster.case.n1.run(
        "nft", "--check", "-f", "-", stdin=saved.replace("fairlead-policy", "copy"), check=False
    )
    cluster.case.expect("a saved table with flows loads", [checked.output] if checked.returncode else [])


def take_remembered_ports(cluster: PolicyCluster, denied: list[Attempt]) -> None:
    """n2 has forgotten the random ports of its masqueraded flows, so a denied client may get one that n1 remembers."""
    case, paths = cluster.case, []
    for flow in (a.flow for a in denied if (a.source, a.way, a.flow.protocol) == ("log", "direct", "UDP")):
        family = family_of(flow.address)
        ends = (f"--orig-src={case.n2.ip[family]}", f"--orig-dst={flow.address}", f"--orig-port-dst={flow.port}")
        listing = case.n1.run("conntrack", "--dump", f"--family=ipv{family}", "--proto=udp", *ends).stdout
        ports = re.findall(r"^.*? sport=(\d+)", listing, re.MULTILINE)
        paths += [replace(flow, source_port=int(port)) for port in ports]
    case.expect("n1 remembers allowed flows", differs(bool(paths), True))
    cluster.expect("a denied client gets their ports", blocked(paths))


def compare_beside_broken_node(cluster, attempts, rng):
    """Whatever becomes of n2, the pods of n1 admit no more than their ingress rules say."""
    case, agent = cluster.case, cluster.case.agents[cluster.case.n2]
    policies = [p for p in random_policies(rng, list(cluster.pods)) if "egress" not in p["spec"]]
    only_job = [{"from": [app("job", "two")]}]
    policies += [policy_manifest(f"{namespace}/job", ingress=only_job) for namespace in NAMESPACES]
    oracle = Oracle(cluster, policies)
    to_n1 = [a for a in attempts if a.destination in cluster.pods and cluster.pods[a.destination].node is case.n1]
    denied = [attempt for attempt in to_n1 if not oracle.allows(attempt)]
    # The LoadBalancer addresses move meanwhile.
    undisturbed = [attempt for attempt in to_n1 if attempt.way != "LoadBalancer"]

    def expect_state(name, cause, compared):
        def status_problems():
            node = json.loads(case.report("policy", "status").stdout)["nodes"][1]
            return [node] if cause not in node["problem"] else []

        case.eventually(f"{name}: the status says why the pods of n2 may be open", status_problems)
        case.expect(f"n2 is {name}", cluster.differences(compared, oracle.allows))

    cluster.set_policies()
    agent.stop()
    case.cluster.apply(policies)
    case.eventually("n1 enforces", lambda: cluster.differences([a for a in denied if a.source == "api"], oracle.allows))
    expect_state("stale", "away", denied)
    agent.start()
    case.cluster.program_a_change()
    case.n2.run(BINARY, "policy", "lift", "--state-dir", agent.state)
    expect_state("lifted", "lifted", undisturbed)
    case.n2.run(BINARY, "policy", "restore", "--state-dir", agent.state)
    case.expect_exit("n2 is restored", 0, "policy", "status")
    agent.stop()
    expect_state("stopped", "away", undisturbed)
    case.n2.run("nft", "delete table inet fairlead-policy")
    expect_state("flushed", "away", denied)
    # For n1, that is the same as another machine at its address.
    agent.cleanup()
    take_remembered_ports(cluster, denied)
    expect_state("removed", "away", denied)


def catch_broken_rules(cluster, attempts):
    """Takes some rules from both nodes."""
    case, policies = cluster.case, [policy_manifest("default/deny", ingress=[])]
    cluster.set_policies(*policies)
    for node, agent in case.agents.items():
        agent.freeze()
        node.run("nft", "flush chain inet fairlead-policy check-ingress")
    from_job = [attempt for attempt in attempts if attempt.source == "job" and attempt.way == "direct"]
    found = cluster.differences(from_job, Oracle(cluster, policies).allows)
    for agent in case.agents.values():
        agent.resume()
    case.expect("broken rules are caught", differs({line.split(":")[0] for line in found}, {"LEAKED"}))


@profile("policy-docker", "random policies with Docker and direct routes", excluded=NO_NFTABLES)
def with_docker(case):
    compare_with_oracle(PolicyCluster(case, Docker), first_seed=1)


@profile("policy-podman", "random policies with podman, VXLAN and no br_netfilter", excluded=NO_NFTABLES)
def with_podman(case):
    cluster = PolicyCluster(case, Podman, "--transport=vxlan")
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, 0))
    case.agents[case.n1].restart()
    compare_with_oracle(cluster, first_seed=1001)
    case.n1.set_sysctls(dict.fromkeys(NETFILTER_SYSCTLS, 1))


@profile("policy-ipvs", "NetworkPolicies with IPVS and WireGuard, in Debian's kernel", excluded=only_emulated("ipvs"))
def with_ipvs(case):
    """The oracle would take minutes in the emulator, so the policies are simple enough to state their meaning."""
    cluster = PolicyCluster(case, None, "--transport=wireguard")
    case.answer_seconds = 25
    attempts = cluster.working_attempts()
    cluster.cli("policy", "mode", "enforce", "--timeout=2m")
    internet = [{"ipBlock": {"cidr": f"{INTERNET[family]}/{32 if family == 4 else 128}"}} for family in FAMILIES]
    peers = [app("api", "two"), app("job", "two"), app("web"), *internet]
    permitted, isolated = {"api", "job", "web", *INTERNET.values()}, {"db", "web", "near", "far"}
    cluster.set_policies(policy_manifest("default/p", ingress=[{"from": peers}]))
    case.expect(
        "ingress", cluster.differences(attempts, lambda a: a.destination not in isolated or a.source in permitted)
    )
    cluster.set_policies(policy_manifest("default/p", egress=[{"to": peers}]))
    case.expect(
        "egress", cluster.differences(attempts, lambda a: a.source not in isolated or a.destination in permitted)
    )
    cluster.finish()


in_debian_kernel("policy-ipvs")
for _name in ("policy-docker", "policy-podman"):
    _oracle = Download("network-config-analyzer", partial(python_prefix, "policy-oracle"))
    PROFILES[_name] = replace(PROFILES[_name], download=_oracle)
