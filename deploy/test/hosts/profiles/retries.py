"""Refused connections on a host with Docker and ufw."""

from deploy.harness.case import differs
from deploy.harness.objects import write_workload
from deploy.test.hosts.case import CLOSED_PORT, REMOTE_PORT, SSH_PORT, only
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.engines import Docker, labels, publish
from deploy.test.hosts.profiles.containers import IPV4, start_engine
from deploy.test.hosts.profiles.firewalls import enable_ufw

REPEATS = 10
ONLY_NFTABLES = dict.fromkeys(("iptables", "ipvs"), "without ejection, only nftables mode avoids a refusing endpoint")


@profile("retries", "a refused connection is retried under Docker and ufw", excluded=ONLY_NFTABLES)
def retries(case):
    engine = start_engine(case, Docker)
    enable_ufw(case, SSH_PORT)
    # Nothing listens in this container, nor at the second workload's port.
    engine.run("web", *labels("web"), *publish(8080))
    write_workload(case.n2, "closed", CLOSED_PORT, "closed")
    neighbour = engine.run("neighbour")
    case.start(case.ordinary_flows(forwards=(), filters_input=True), *engine.agent_flags)
    for offset, name in enumerate(("web", "closed")):
        case.add_backend(case.n2, f"working-{name}", REMOTE_PORT + offset, app=name)

    for service in case.cluster.create_services("web", "closed", families=IPV4):
        annotations = ("fairlead.io/outlier-ejection=false", "fairlead.io/connection-retries=true")
        case.cluster.cli("annotate", "service", service.name, *annotations)
        case.eventually("the endpoints", lambda service=service: differs(len(case.cluster.endpoints(service)), 2))
        case.cluster.program_a_change()
        server = f"working-{service.name}"
        paths = [
            *case.to_cluster_ip(case.n1, service, server),
            *case.to_cluster_ip(neighbour, service, server),
            *case.to_node_port(neighbour, case.n1, service, server),
            *case.to_node_port(case.lan, case.n1, service, server),
        ]
        connections = [flow for flow in only(4, paths) if flow.protocol == "TCP"]
        case.expect_traffic(f"every connection reaches {server}", connections * REPEATS)
