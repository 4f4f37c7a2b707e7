"""What an operator does with NetworkPolicies: the modes, the diagnostics and the way out."""

import contextlib
import json
import socket
import struct

from deploy.harness.case import differs
from deploy.harness.cluster import AGENT_METRICS_PORT, Agent, state_directory
from deploy.harness.objects import policy_manifest, save_workload, workloads_directory
from deploy.harness.sandbox import BINARY
from deploy.harness.suite import NO_NFTABLES
from deploy.test.hosts.case import PRIVATE_PORT
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.policy_cluster import PolicyCluster, app, blocked

ONLY_JOB = policy_manifest("default/only-job", "db", ingress=[{"from": [app("job", "two")]}])


def lacks(text, *parts):
    return [f"{part!r} is not in: {text}" for part in parts if part not in text]


@profile("policy-operations", "modes, denials, why, lift and repairs", excluded=NO_NFTABLES)
def operations(case):
    cluster = PolicyCluster(case, None)
    case.agents[case.n2].restart(f"--listen-metrics=0.0.0.0:{AGENT_METRICS_PORT}")
    allowed = cluster.direct("job", "db")
    denied = cluster.direct("log", "db") + cluster.direct("api", "db") + cluster.direct(case.lan, "db")
    case.expect("a write says that the mode is off", lacks(cluster.set_policies(ONLY_JOB), "no effect"))
    case.expect_traffic("off", allowed + denied)
    cluster.expect_no_rules("off installs no rule")

    refuse_an_agent_that_would_ignore_it(cluster)
    audit_then_enforce(cluster, allowed, denied)
    follow_labels(cluster)
    report_gaps(cluster)
    filter_sctp(cluster)
    contain_an_editor(cluster)
    cluster.set_policies()
    cluster.expect_no_rules("without a policy there is no rule")
    cluster.set_policies(ONLY_JOB)
    cluster.cli("policy", "mode", "off")
    cluster.expect_no_rules("off removes the rules")
    cluster.cli("policy", "mode", "enforce")
    cluster.expect("from off straight to enforce", allowed + blocked(denied))
    survive_and_lift(cluster, allowed + blocked(denied))
    cluster.finish()


def refuse_an_agent_that_would_ignore_it(cluster):
    case = cluster.case
    agent = Agent(case.cluster, case.inner, "dry-run", "--container-socket=off", "--systemd=off").start()
    case.expect_exit("the node joins", 0, "get", "node/inner")
    refusal = cluster.cli("policy", "mode", "audit", check=False).output
    case.expect("the mode stays off", lacks(refusal, "inner") + differs(cluster.cli("policy", "mode").stdout, "off\n"))
    agent.stop()
    cluster.cli("delete", "node", "inner")


def audit_then_enforce(cluster, allowed, denied):
    case = cluster.case

    def listed(dropped):
        rows = [row for row in cluster.denials() if row["dropped"] == dropped]
        return {(r["caller"]["pod"] or r["caller"]["address"], r["destination"]["pod"], r["port"]) for r in rows}

    expected = {(caller, "db-n1", 8002) for caller in ("log-n2", "api-n1", *case.lan.ip.values())}
    cluster.cli("policy", "mode", "audit")
    cluster.expect("audit drops nothing", allowed + denied)
    case.expect("audit lists what would be dropped", differs((listed(False), listed(True)), (expected, set())))
    cluster.cli("policy", "mode", "audit", "-n", "default")
    cluster.cli("policy", "mode", "enforce")
    cluster.expect("a namespace stays in audit", allowed + denied)
    cluster.cli("policy", "mode", "enforce", "-n", "default")
    cluster.expect("enforce", allowed + blocked(denied))
    case.expect("enforce lists what was dropped", differs(listed(True), expected))

    from_log = sum(row["attempts"] for row in cluster.denials("-n", "three"))
    metrics = case.agents[case.n2].metrics().items()
    counted = sum(value for name, value in metrics if name.startswith("fairlead_policy_denials_total"))
    case.expect("the metric agrees", differs(counted, from_log))
    for client, code, verdict in (("two/job-n2", 0, "allowed"), ("three/log-n2", 1, "isolated")):
        result = cluster.cli("why", "to-db", "--from", client, check=False)
        problems = lacks(result.stdout, f"{verdict} by NetworkPolicy default/only-job")
        case.expect(f"why names the policy for {client}", problems + differs(result.returncode, code))
    case.expect("why mentions the denials", lacks(cluster.cli("why", "to-db").stdout, "have just dropped"))


def follow_labels(cluster):
    for change, expected in (("app=other", blocked), ("app=job", list)):
        cluster.cli("label", "--overwrite", "-n", "two", "pod", "job-n2", change)
        cluster.case.cluster.program_a_change()
        cluster.expect(f"a pod is labelled {change}", expected(cluster.direct("job", "db")))


def report_gaps(cluster):
    case, directory = cluster.case, workloads_directory(cluster.case.n2)
    save_workload(directory, "cron", namespace="two", user="root")
    save_workload(directory, "twin", namespace="three", user="8003")
    gaps = ("pod two/cron-n2 cannot be told from its neighbours", "runs as root", "shares the user 8003")
    no_egress = policy_manifest("two/no-egress", egress=[])
    case.eventually("a write warns", lambda: lacks(cluster.set_policies(no_egress), *gaps))
    case.expect("check warns", lacks(cluster.cli("check").stdout, *gaps, "every process of these users: 8001 on n1"))
    paths = cluster.direct(case.n2, "db") + cluster.direct("job", "db") + blocked(cluster.direct("api", "db"))
    cluster.expect("neither root nor another namespace's pod is cut off", paths)
    for name in ("cron", "twin"):
        (directory / f"{name}.json").unlink()
    case.expect_traffic("a pod that has its user to itself again", blocked(cluster.direct("job", "db")))


def filter_sctp(cluster):
    """Uses raw sockets, because few kernels have SCTP loaded."""
    rule = {"from": [app("web")], "ports": [{"protocol": "SCTP", "port": 9000}]}
    cluster.set_policies(policy_manifest("default/sctp", "far", ingress=[rule]))
    far, arrived = cluster.pods["far"], set()
    with far.client.socket(4, socket.SOCK_RAW, socket.IPPROTO_SCTP) as receiver:
        for source_port, (name, port) in enumerate((("near", 9000), ("web", 9001), ("web", 9000)), 1):
            with cluster.pods[name].client.socket(4, socket.SOCK_RAW, socket.IPPROTO_SCTP) as sender:
                sender.sendto(sctp_init(source_port, port), (far.addresses[4], 0))
        receiver.settimeout(1)
        with contextlib.suppress(TimeoutError):
            while True:
                arrived.add(struct.unpack_from("!HH", receiver.recv(512), 20))
    cluster.case.expect("only the allowed SCTP association arrives", differs(arrived, {(3, 9000)}))


def sctp_init(source_port, port):
    header, chunk = struct.pack("!HHI", source_port, port, 0), struct.pack("!BBHIIHHI", 1, 0, 20, 1, 1500, 1, 1, 1)
    crc32c = 0xFFFFFFFF
    for byte in header + bytes(4) + chunk:
        crc32c ^= byte
        for _ in range(8):
            crc32c = (crc32c >> 1) ^ (0x82F63B78 if crc32c & 1 else 0)
    return header + struct.pack("<I", crc32c ^ 0xFFFFFFFF) + chunk


def contain_an_editor(cluster):
    """Pods written through the API claim a port of the host, another pod's address and an outside address."""
    case = cluster.case
    for name, address in (("host", case.n1.ip), ("web", cluster.pods["web"].addresses), ("lan", case.lan.ip)):
        ports = [{"containerPort": PRIVATE_PORT}]
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"namespace": "two", "name": name, "labels": {"app": "job", "claims": name}},
            "spec": {"containers": [{"name": "main", "image": "none", "ports": ports}]},
            "status": {"podIP": address[4]},
        }
        case.cluster.apply([pod])
    warnings = cluster.set_policies(ONLY_JOB, policy_manifest("two/deny", ingress=[], egress=[]))
    case.expect("a write says that they are not isolated", lacks(warnings, "pod two/web is not isolated"))
    case.expect_unrelated("although a pod claims it")
    paths = cluster.direct("far", "web") + cluster.direct("web", "far") + blocked(cluster.direct(case.lan, "db"))
    cluster.expect("they close nothing, and open nothing in another namespace", paths)
    cluster.cli("delete", "pods", "-n", "two", "-l", "claims", "--grace-period=0", "--force")


def survive_and_lift(cluster, paths):
    case, agent = cluster.case, cluster.case.agents[cluster.case.n1]
    from_outside = cluster.direct(case.lan, "db") + cluster.direct("api", "log")

    def first_problem():
        return json.loads(case.report("policy", "status").stdout)["nodes"][0]["problem"]

    def on_n1(*command):
        case.n1.run(BINARY, "policy", *command, "--state-dir", state_directory(case.n1))

    saved = "".join(case.n1.run("nft", f"list table {family} fairlead-policy").stdout for family in ("inet", "bridge"))
    case.n1.run(
        "nft", "-f", "-", stdin=f"delete table inet fairlead-policy\ndelete table bridge fairlead-policy\n{saved}"
    )
    cluster.expect("a saved ruleset loads", paths)
    # After a reboot, the containers' interfaces are gone.
    case.lan.run("nft", "--check", "-f", "-", stdin=saved)
    case.n1.run("nft", "delete table inet fairlead-policy")
    case.expect_traffic("the table is repaired", paths)

    on_n1("lift")
    cluster.expect("lifted", from_outside)
    case.expect_exit("check fails meanwhile", 1, "check")
    case.eventually("status says why", lambda: lacks(first_problem(), "lifted"))
    agent.restart()
    cluster.expect("lifted after a restart", from_outside)
    on_n1("restore")
    case.expect_traffic("restored", paths)

    case.server.stop()
    agent.stop()
    cluster.expect("without server and agent", paths)
    on_n1("lift")
    on_n1("restore", "--unless-lifted")
    cluster.expect("lifted without a server, and after a boot", from_outside)
    on_n1("restore")
    cluster.expect("installed from the saved state", paths)
    case.n1.run("nft", "delete table inet fairlead-policy")
    agent.start()
    case.expect_traffic("an agent without a server installs them", paths)
