"""kube-proxy and CoreDNS serve Fairlead's Services on a host without an agent."""

import json

from deploy.harness.case import differs
from deploy.harness.objects import DEFAULT_NAMESPACE
from deploy.harness.sandbox import HOME
from deploy.test.dns.queries import dig
from deploy.test.tools.lab import scenario

DNS_PORT = 5301


def create_service(lab, name, **spec):
    spec |= {"selector": {"app": "web"}, "ports": [{"name": "http", "port": 80, "targetPort": "http"}]}
    manifest = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}
    return lab.cluster.api(f"{DEFAULT_NAMESPACE}/services", manifest)["spec"]


@scenario("kube-proxy", "kube-proxy forwards to a Service's pods, follows changes and writes its Event")
def kube_proxy(lab):
    lab.start_agent()
    lab.add_backend("old", 8080)
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n2"}}
    lab.cluster.api("/api/v1/nodes", node)
    addresses = json.dumps({"status": {"addresses": [{"type": "InternalIP", "address": lab.n2.ip[4]}]}})
    lab.kubectl("patch", "node", "n2", "--subresource=status", "--type=merge", "-p", addresses)
    kubeconfig = lab.create_user("kube-proxy", "viewer", "editor:default")
    flags = [f"--kubeconfig={kubeconfig}", "--proxy-mode=nftables", "--hostname-override=n2"]
    # The size of the conntrack table belongs to the whole machine, so kube-proxy must not change it.
    proxy = lab.start("kube-proxy", "kube-proxy", *flags, "--conntrack-max-per-core=0")

    service = create_service(lab, "web", type="NodePort")
    url = f"http://{service['clusterIP']}"
    lab.expect_response("the ClusterIP works", lab.n2, "old", url)
    lab.expect_response(
        "the NodePort works", lab.lan, "old", f"http://{lab.n2.ip[4]}:{service['ports'][0]['nodePort']}"
    )
    lab.add_backend("new", 8081)
    lab.remove_backend("old")
    lab.expect_response("traffic moves to a new pod", lab.n2, "new", url)

    def reasons():
        events = lab.cluster.api("/apis/events.k8s.io/v1/events")["items"]
        return [event["reason"] for event in events if event.get("reportingController") == "kube-proxy"]

    lab.eventually("kube-proxy reports its start", lambda: differs(reasons(), ["Starting"]))
    proxy.require_running()
    lab.expect_no_errors(proxy)


@scenario("coredns", "CoreDNS answers for Services and follows changes")
def coredns(lab):
    lab.start_agent()
    kubeconfig = lab.create_user("coredns", "viewer")
    context = lab.kubectl("--kubeconfig", kubeconfig, "config", "current-context").stdout.strip()
    plugin = f"kubernetes cluster.local {{\nkubeconfig {kubeconfig} {context}\n}}"
    (HOME / "Corefile").write_text(f"cluster.local:{DNS_PORT} {{\nerrors\n{plugin}\n}}\n")
    server = lab.start("coredns", "coredns")

    def expect(check, name, record="A", **expected):
        query = (f"{name}.default.svc.cluster.local", record, "-p", DNS_PORT)
        lab.eventually(check, lambda: dig(lab.lan, lab.n2.ip[4], *query, seconds=2).differs(**expected))

    cluster_ip = create_service(lab, "web")["clusterIP"]
    create_service(lab, "headless", clusterIP="None")
    lab.add_backend("web", 8080)
    expect("a Service has its ClusterIP", "web", data=[cluster_ip])
    expect("a port has an SRV record", "_http._tcp.web", "SRV", data=["0 100 80 web.default.svc.cluster.local."])
    expect("a headless Service has its pod's address", "headless", data=[lab.n1.ip[4]])
    lab.remove_backend("web")
    expect("a removed pod's address goes", "headless", status="NXDOMAIN")
    lab.kubectl("delete", "service", "web")
    expect("a deleted Service's name goes", "web", status="NXDOMAIN")
    server.require_running()
    lab.expect_no_errors(server)
