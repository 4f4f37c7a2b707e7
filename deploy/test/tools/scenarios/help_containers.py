"""The help's examples on containers and the pod network."""

import json

from deploy.harness.namespaces import cgroup
from deploy.harness.sandbox import HOME
from deploy.test.tools.container_engines import (
    IMAGE,
    download_compose,
    import_image,
    install_compose,
    start_docker,
    start_podman,
)
from deploy.test.tools.help_site import Site, answers, scenario

# It becomes healthy later than it listens, so a probe of the port alone would let `expose` return too early.
APPLICATION = "/bin/busybox httpd -p 8000 -h /www; /bin/busybox sleep 3; echo > /www/healthz; /bin/busybox sleep 999"


@scenario("help-containers", "the help's examples on containers and the pod network have their effect")
def containers(site: Site) -> None:
    start_docker(site.n1)
    start_podman(site.n2)
    agents = site.start_cluster([site.n1], {"n1": site.n1, "n2": site.n2, "n4": site.n4})
    site.shell("fairlead dns install", site.n2)
    import_image(site.n1, 1)
    options = ("--name", "shop", "-p", "8080:8000", "--cgroup-parent", cgroup())
    site.n1.run("docker", "run", "-d", *options, f"{IMAGE}:1", "/bin/busybox", "sh", "-c", APPLICATION)
    site.shell("fairlead label namespace default --overwrite fairlead.io/node-services=allowed")
    site.example(
        "sudo fairlead expose container shop --port 80 --target-port 8000 --probe http:/healthz",
        answers("shop", "n1-1"),
        on=site.n1,
        seen_on=site.n2,
    )

    def has_route(device: str, prefix: str = "") -> str:
        return f"ip route show table all | grep '^{prefix}.*{device}'"

    is_off = "! ip route show table all | grep -e ' via 10.0.0.1[0-9] ' -e fairlead-"
    site.example("fairlead network enable", "ip route show table all | grep ' via 10.0.0.12 '", seen_on=site.n1)
    site.example("fairlead network disable", is_off, seen_on=site.n1)
    site.example(
        "fairlead network enable --cidr 10.200.0.0/16,fd00:200::/48",
        f"{has_route('via', '10.200.')}; {has_route('via', 'fd00:200:')}",
        seen_on=site.n1,
    )
    has_network = "docker network inspect fairlead | grep 10.200."
    site.example("sudo fairlead network create docker", has_network, on=site.n1)
    site.example("sudo fairlead network create podman --open-firewall", has_network, on=site.n2)
    site.example("sudo fairlead network delete", "! docker network inspect fairlead", on=site.n1)
    site.n4.stop(agents["n4"])
    site.n4.run("ip", "address", "flush", "scope", "global")
    site.shell("until fairlead describe host n4 | grep HostUnreachable; do sleep 1; done")
    site.example("fairlead delete host n4", "! fairlead get hosts | grep -w n4")
    site.example("fairlead network release n4", "! fairlead network status | grep -w n4")
    # Not every kernel has WireGuard. The host profiles send packets through it in one that does.
    site.example(
        "fairlead network enable --transport wireguard", "fairlead network status | grep 'transport wireguard'"
    )


@scenario(
    "help-compose", "the help's examples that deploy a Compose project have their effect", prepare=download_compose
)
def compose(site: Site) -> None:
    start_docker(site.n1)
    install_compose()
    site.start_cluster([site.n1], {"n1": site.n1})
    site.shell("fairlead dns install", site.n1)
    site.shell("fairlead create service clusterip web --tcp 80:80")

    def prepare_release(version: int) -> str:
        """Returns the condition that the Service answers with this version."""
        import_image(site.n1, version)
        labels = {"fairlead.io/name": "web", "fairlead.io/probe": "http:/"}
        web = {"image": f"{IMAGE}:{version}", "ports": ["8080:80"], "labels": labels}
        (HOME / "compose.yaml").write_text(json.dumps({"name": "shop", "services": {"web": web}}))
        return answers("web", f"n1-{version}")

    site.example("sudo fairlead restart compose shop -- docker compose up -d", prepare_release(1), on=site.n1)
    site.example(
        "sudo fairlead agent hold --compose-project shop -- docker compose up -d", prepare_release(2), on=site.n1
    )
