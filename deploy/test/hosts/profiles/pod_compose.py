"""Compose projects that attach their exposed services to the pod network as a second network."""

import json

from deploy.harness.case import differs
from deploy.harness.namespaces import WORK, cgroup
from deploy.harness.objects import policy_manifest
from deploy.harness.suite import NO_NFTABLES
from deploy.harness.system import run
from deploy.test.hosts.case import only
from deploy.test.hosts.catalog import profile, with_conda
from deploy.test.hosts.engines import CONTAINER_PORT, IMAGE, Docker, labels
from deploy.test.hosts.pods import address_of
from deploy.test.hosts.profiles.pod_network import missing, start
from deploy.test.hosts.traffic import flows, send, serve

SLEEP = {"image": IMAGE, "command": "/bin/busybox sleep 3600", "stop_signal": "KILL"}
POD_NETWORK = {"name": "fairlead", "external": True}


def up(name, database_network="default"):
    """Starts a project with an exposed `app` and a private `db`, and returns the start of a command for it."""
    exposed = {"labels": [label.removeprefix("--label=") for label in labels(name)], "networks": ["default", "pods"]}
    plain = SLEEP | {"cgroup_parent": cgroup()}
    services = {"app": plain | exposed, "db": plain | {"networks": [database_network]}}
    file = WORK / f"{name}.yaml"
    file.write_text(json.dumps({"services": services, "networks": {"pods": POD_NETWORK}}))
    command = ("docker-compose", f"--project-name={name}", "--file", file)
    run(*command, "up", "--detach")
    return command


@profile("pods-compose-strict", "the same with strict reverse path filtering", NO_NFTABLES, rp_filter=1)
@profile("pods-compose-projects", "two Compose projects with a private database each", NO_NFTABLES, rp_filter=2)
def projects(case, rp_filter):
    pods = start(case, Docker)
    engine, far = pods.engine, pods.hosts["far"]
    before = case.n1.sysctl("ipv4/conf/all/rp_filter")
    case.n1.set_sysctls({"ipv4/conf/all/rp_filter": rp_filter})
    # Docker takes the default route from the first network by name, unless only a later one has IPv6.
    engine.cli(
        "network",
        "create",
        "--subnet=172.30.0.0/24",
        "--ipv6",
        "--subnet=fd00:30::/64",
        "blog_default",
        "--label=com.docker.compose.network=default",
        "--label=com.docker.compose.project=blog",
    )
    commands = {name: up(name) for name in ("blog", "shop")}
    apps = {name: engine.host_of(f"{name}-app-1") for name in commands}
    case.expect("one default route avoids the pod network", missing("172.30.0.1", apps["blog"].run("ip", "route")))

    def to_far(client):
        return only(4, pods.direct(client, "far") + case.to_cluster_ip(client, pods.services["far"]))

    for (name, app), service in zip(apps.items(), case.cluster.create_services(*apps), strict=True):
        app.set_sysctls({"ipv4/conf/all/rp_filter": rp_filter})
        serve(app, CONTAINER_PORT, name)
        address = address_of(engine, f"{name}-app-1")
        inbound = case.paths(service) + case.to_cluster_ip(far, service) + case.to_cluster_ip(app, service)
        inbound += flows(f"far -> {name}", far, address, CONTAINER_PORT, name)
        outbound = to_far(app) + only(4, case.to_cluster_ip(app, pods.services["web"]))
        case.expect_traffic(name, only(4, inbound) + outbound)
        case.expect(
            "pods see its address", differs({outcome.source for outcome in send(outbound).values()}, {address[4]})
        )
        found = engine.cli("exec", f"{name}-app-1", "/bin/busybox", "nslookup", "-type=a", "db.")
        case.expect("it finds its own db", missing(address_of(engine, f"{name}-db-1", f"{name}_default")[4], found))

    run(*commands["blog"], "run", "--detach", "--name=migration", "app")
    from_blog = [{"from": [{"podSelector": {"matchLabels": {"app": "blog"}}}]}]
    case.cluster.apply([policy_manifest("default/far", "far", ingress=from_blog)])
    case.cluster.cli("policy", "mode", "enforce")
    refused = only(4, flows("shop -> far", apps["shop"], far.ip, CONTAINER_PORT))
    case.expect_traffic("under a policy", refused + to_far(apps["blog"]) + to_far(engine.host_of("migration")))
    replicas = case.cluster.cli("get", "pods", "-l", "app=blog", "-o", "name").stdout.split()
    case.expect("a one-off container is no replica", differs(len(replicas), 1))
    case.cluster.cli("delete", "networkpolicy", "far")
    case.expect_exit("check passes", 0, "check")
    engine.cli("rm", "--force", "migration")
    case.eventually("it sees no clash", lambda: differs("SharedByProjects" in case.report("check").output, False))

    up("shop", database_network="pods")
    case.eventually("check finds a db on the pod network", lambda: missing("SharedByProjects", case.report("check")))
    for command in commands.values():
        run(*command, "down")
    case.n1.set_sysctls({"ipv4/conf/all/rp_filter": before})
    pods.finish()


for name in ("pods-compose-projects", "pods-compose-strict"):
    with_conda(name, "docker-compose")
