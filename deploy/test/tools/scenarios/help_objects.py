"""The help's examples that change objects."""

import json

from deploy.harness.objects import policy_manifest
from deploy.harness.sandbox import HOME
from deploy.test.dns.outside import start_nginx
from deploy.test.tools.help_site import Site, answers, field_is, is_gone, scenario
from deploy.test.tools.machine import Machine

WEB = "web.default.svc.cluster.local"


def save(path: str, *manifests: object) -> None:
    (HOME / path).parent.mkdir(parents=True, exist_ok=True)
    (HOME / path).write_text("\n---\n".join(map(json.dumps, manifests)))


def service(name: str, target_port: int = 8080, **labels: str) -> object:
    spec = {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": target_port}]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "labels": labels}, "spec": spec}


def add_pod(site: Site, name: str, app: str, namespace: str = "default") -> None:
    """The pod is on node2, which answers on several ports with the port's number."""
    spec = {"nodeName": "node2", "hostNetwork": True, "containers": [{"name": "main", "image": "web"}]}
    metadata = {"name": name, "namespace": namespace, "labels": {"app": app}}
    site.cluster.apply([{"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}])
    site.shell(f"fairlead wait pod/{name} -n {namespace} --for=condition=Ready")


def start(site: Site) -> None:
    site.start_cluster([site.n1], {"n1": site.n1, "node2": site.n2})
    site.shell("fairlead dns install", site.n1)
    for port in (80, 5432, 8080, 8081, 8443):
        start_nginx(site.n2, port, f"location / {{ return 200 {port}; }}")
    add_pod(site, "web-1", "web")


def delete_web(site: Site) -> None:
    site.example("fairlead delete service web", is_gone("service web"))
    site.wait_for(f"! getent hosts {WEB}", site.n1)


@scenario("help-objects", "the help's examples that create, change and delete objects have their effect")
def objects(site: Site) -> None:
    start(site)
    manifests(site)
    services(site)
    metadata(site)
    exposures(site)
    removals(site)


def manifests(site: Site) -> None:
    n1 = site.n1
    save("service.yaml", service("web"))
    site.example("fairlead create -f service.yaml", answers(WEB, "8080"), seen_on=n1)
    save("service.yaml", service("web", 8443, tier="front"))
    site.example("fairlead replace -f service.yaml", answers(WEB, "8443"), seen_on=n1)
    revision = site.shell("fairlead get service web -o 'jsonpath={.metadata.resourceVersion}'").stdout.strip()
    site.example(
        """fairlead patch service web -p '{"spec":{"ports":[{"port":80,"targetPort":8081}]}}'""",
        answers(WEB, "8081"),
        seen_on=n1,
    )
    site.example(
        """fairlead patch service web --type json -p '[{"op":"remove","path":"/metadata/labels/tier"}]'""",
        field_is("service web", ".metadata.labels.tier", ""),
    )
    site.example(
        "fairlead rollback service web --to-revision 812", answers(WEB, "8443"), seen_on=n1, values={"812": revision}
    )
    editor = {"fairlead": "env 'EDITOR=sed -i s/8443/8081/' fairlead"}
    site.example("fairlead edit service web", answers(WEB, "8081"), seen_on=n1, values=editor)
    site.example("fairlead apply -f service.yaml", answers(WEB, "8443"), seen_on=n1)
    site.example("fairlead delete -f service.yaml", is_gone("service web"))

    save("manifests/nested/deep.yaml", service("deep"))
    site.example("fairlead apply -R -f manifests/ --wait=programmed", answers("deep", "8080"), seen_on=n1)
    save("app/kept.yaml", service("kept", app="shop"))
    save(
        "app/old.yaml", service("old", app="shop"), {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}}
    )
    site.example("fairlead apply -f app/ --skip-unsupported", "fairlead get service kept old")
    (HOME / "app/old.yaml").unlink()
    site.example(
        "fairlead apply -f app/ --prune -l app=shop", f"fairlead get service kept deep; {is_gone('service old')}"
    )
    site.example("fairlead create namespace staging", "fairlead get namespace staging")


def services(site: Site) -> None:
    n1 = site.n1
    site.example(
        "fairlead create service nodeport web --tcp 80:8080 --node-port 30080", answers(f"{n1.address}:30080", "8080")
    )
    delete_web(site)
    site.example(
        "fairlead create addresspool lan --addresses 192.0.2.200-192.0.2.210",
        field_is("addresspool lan", ".spec.addresses[0]", "192.0.2.200-192.0.2.210"),
    )
    site.example(
        "fairlead create service loadbalancer web --tcp 443:8443", answers("192.0.2.200:443", "8443"), seen_on=n1
    )
    delete_web(site)
    add_pod(site, "db-1", "db")
    site.example(
        "fairlead create service clusterip db --clusterip None --tcp 5432",
        f"getent hosts db | grep -w {site.n2.address}",
        seen_on=n1,
    )
    site.example(
        "fairlead annotate service db fairlead.io/wait-for-endpoint=10s",
        field_is("service db", r".metadata.annotations.fairlead\.io/wait-for-endpoint", "10s"),
    )
    site.shell("fairlead delete service db")
    site.example(
        "fairlead create service externalname db --external-name db.example.com",
        "dig +short db.default.svc.cluster.local CNAME | grep -x db.example.com.",
        seen_on=n1,
    )
    site.example("fairlead create service clusterip web --tcp 80:8080", answers(WEB, "8080"), seen_on=n1)


def metadata(site: Site) -> None:
    track = ".metadata.labels.track"
    site.example("fairlead label pod web-1 track=canary", field_is("pod web-1", track, "canary"))
    site.example("fairlead label pod web-1 track=stable --overwrite", field_is("pod web-1", track, "stable"))
    site.example("fairlead label pod web-1 track-", field_is("pod web-1", track, ""))

    def annotation_is(name: str, value: str) -> str:
        return field_is("service web", rf".metadata.annotations.fairlead\.io/{name}", value)

    site.example("fairlead annotate service web fairlead.io/slow-start=30s", annotation_is("slow-start", "30s"))
    site.example("fairlead annotate service web fairlead.io/slow-start-", annotation_is("slow-start", ""))
    site.example(
        "fairlead annotate service web fairlead.io/connection-retries=false",
        annotation_is("connection-retries", "false"),
    )


def exposures(site: Site) -> None:
    n1 = site.n1
    delete_web(site)
    site.example("fairlead expose pod web-1 --name web --port 80 --target-port 8080", answers(WEB, "8080"), seen_on=n1)
    node_port = "$(fairlead get service web-public -o 'jsonpath={.spec.ports[0].nodePort}' || echo 9)"
    site.example(
        "fairlead expose service web --name web-public --type NodePort", answers(f"{n1.address}:{node_port}", "8080")
    )
    site.shell("fairlead delete service web-public")
    site.example(
        "fairlead expose service web --name web-public --type LoadBalancer",
        answers("$(grep -o '192.0.2.2[0-9]*' output || echo 127.0.0.1:9)", "8080"),
        seen_on=n1,
    )
    template = {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "main", "image": "nginx"}]}}
    spec = {"selector": {"matchLabels": {"app": "db"}}, "template": template}
    site.cluster.apply([{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "nginx"}, "spec": spec}])
    site.example("fairlead expose deployment nginx --port 80 --target-port 80", answers("nginx", "80"), seen_on=n1)


def removals(site: Site) -> None:
    add_pod(site, "web-2", "web", "staging")
    is_deleted = "! fairlead get pod web-2 -n staging --no-headers | grep -v Terminating"
    site.example("fairlead delete pods -l app=web -n staging", f"fairlead get pod web-1; {is_deleted}")
    # A drain is refused unless every Service has another replica.
    site.shell("fairlead delete service nginx")
    serves = f"fairlead get endpoints web | grep {site.n2.address}:8080"
    add_workload(site, site.n1)
    site.example(
        "fairlead drain pod web-1 --grace 60s",
        f"{field_is('pod web-1', '.metadata.deletionGracePeriodSeconds', '60')}; ! {serves}",
    )
    # Only workloads return after a drain.
    add_workload(site, site.n2)
    site.example("fairlead drain node2", f"! {serves}")
    site.example("fairlead drain node2 --undo", serves)
    site.example("fairlead cordon node2", f"! {serves}")
    site.example("fairlead uncordon node2", serves)


def add_workload(site: Site, machine: Machine) -> None:
    machine.write("/etc/fairlead/workloads.d/web.json", json.dumps({"name": "web", "ports": [8080]}))
    site.wait_for(f"fairlead get endpoints web | grep {machine.address}:8080")


@scenario("help-traffic", "the help's examples on addresses and policies have their effect")
def traffic(site: Site) -> None:
    start(site)
    addresses(site)
    policies(site)


def addresses(site: Site) -> None:
    site.example(
        "fairlead create addresspool dmz --addresses 198.51.100.64/28,2001:db8::100/120 --node-selector edge=true "
        "--interfaces eth1",
        field_is("addresspool dmz", ".spec.interfaces[0]", "eth1")
        + "; fairlead get addresspool dmz -o yaml | grep edge",
    )
    site.example(
        "fairlead create addresspool public --addresses 203.0.113.0/28 --mode Routed --auto-assign=false",
        field_is("addresspool public", ".spec.mode}{.spec.autoAssign", "Routedfalse"),
    )
    site.shell("fairlead delete addresspool dmz")
    site.shell("fairlead create addresspool lan --addresses 10.0.0.200/32 --single-owner")
    site.shell("fairlead create service loadbalancer web --tcp 80:8080")
    site.shell("fairlead annotate service web fairlead.io/preferred-nodes=n1")
    site.shell("fairlead wait service/web --for=condition=AddressAnnounced; fairlead move service/web --to n1")

    def is_served_by(node: str) -> str:
        owner = field_is("service web", ".status.loadBalancer.ingress[0].nodes[0]", node)
        return f"{owner}; {answers('10.0.0.200', '8080')}"

    site.example("fairlead move service/web --to node2", is_served_by("node2"))
    site.example("fairlead move service/web", is_served_by("n1"))
    (HOME / "attach-address").write_text(f'#!/bin/sh\necho "$@" > {HOME}/attached\n')
    (HOME / "attach-address").chmod(0o755)
    site.example(
        "sudo fairlead agent address-hook --program ./attach-address",
        "grep -x '10.0.0.200 lan' attached",
        on=site.n1,
        is_daemon=True,
    )


def policies(site: Site) -> None:
    site.shell("fairlead create namespace shop")
    for namespace, port in (("default", 8081), ("shop", 8443)):
        workload = {"name": "closed", "namespace": namespace, "ports": [port]}
        site.n2.write(f"/etc/fairlead/workloads.d/{namespace}.json", json.dumps(workload))
    site.cluster.apply([policy_manifest(f"{name}/closed", "closed", ingress=[]) for name in ("default", "shop")])
    reaches_default, reaches_shop = (answers(f"{site.n2.address}:{port}", port) for port in ("8081", "8443"))
    site.example("fairlead policy mode audit", f"{reaches_default}; fairlead policy denials | grep -w 8081")
    is_enforced = f"if {reaches_default}; then false; fi"
    site.example("fairlead policy mode enforce", f"{is_enforced}; ! {reaches_shop}")
    site.example("fairlead policy mode audit -n shop", f"{reaches_shop}; {is_enforced}")
    site.example("sudo fairlead policy lift", reaches_default, on=site.n2, seen_on=site.lan)
    site.example("sudo fairlead policy restore", is_enforced, on=site.n2, seen_on=site.lan)
