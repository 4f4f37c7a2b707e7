"""The manual's recipe for HTTP and TLS, with its own commands and files."""

import json

from deploy.harness.case import differs
from deploy.harness.system import wait_for
from deploy.test.tools.lab import scenario
from deploy.test.tools.manual import load_examples

# As in the manual.
ADDRESS, HOST, NAMESPACE = "192.0.2.10", "shop.example.com", "shop"
RESOLVE = ("--resolve", f"{HOST}:80:{ADDRESS}", "--resolve", f"{HOST}:443:{ADDRESS}")
NOT_FOUND = "404 page not found"
# Traefik has one watch for each kind, so its caches may briefly lag behind each other and behind its own writes.
CACHE_LAG = (
    "endpoints not found",
    "no endpoints found",
    "web-tls does not exist",
    "service not found",
    "the object has been modified",
)


def issue_certificate(lab):
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc", "-keyout", "tls.key"]
    names = ["-subj", f"/CN={HOST}", "-addext", f"subjectAltName=DNS:{HOST}"]
    lab.lan.run("openssl", "req", "-x509", *key, *names, "-out", "tls.crt")


def route_to_headless_service(lab):
    lab.add_backend("direct", 8082, NAMESPACE, app="direct")
    service = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "direct", "annotations": {"traefik.ingress.kubernetes.io/service.nativelb": "false"}},
        "spec": {"clusterIP": "None", "selector": {"app": "direct"}, "ports": [{"name": "http", "port": 8082}]},
    }
    lab.cluster.api(f"/api/v1/namespaces/{NAMESPACE}/services", service)
    patch = [{"op": "replace", "path": "/spec/rules/0/http/paths/0/backend/service/name", "value": "direct"}]
    lab.kubectl("patch", "ingress", "web", "-n", NAMESPACE, "--type=json", "-p", json.dumps(patch))


def expect_least_privilege(lab):
    def allowed(*request):
        return lab.n1.run("kubectl", "--kubeconfig", "traefik.kubeconfig", *request, check=False).returncode == 0

    lab.expect("Traefik reads its namespace's Secrets", differs(allowed("get", "secrets", "-n", NAMESPACE), True))
    lab.expect("Traefik reads no other Secrets", differs(allowed("get", "secrets", "-n", "default"), False))
    lab.expect("Traefik writes nowhere else", differs(allowed("create", "configmap", "a", "-n", "default"), False))
    lab.cluster.cli("auth", "unbind", "user:traefik", "-n", NAMESPACE)
    lab.expect("the viewer role is not enough", differs(allowed("get", "secrets", "-n", NAMESPACE), False))


@scenario("traefik", "Traefik routes HTTP and TLS by Ingress, set up as docs/recipes/tools.md says")
def traefik(lab):
    create_user, start_traefik, publish = load_examples("HTTP and TLS with Traefik")
    lab.n1.add_loopback_address({4: ADDRESS})
    lab.lan.configure(f"route add {ADDRESS} via {lab.n1.ip[4]}")
    lab.start_agent()
    issue_certificate(lab)
    wait_for("the kubernetes Service", lambda: "service/kubernetes" in lab.names("services"))
    lab.cluster.cli("wait", "service/kubernetes", "--for=programmed")
    lab.administrator_shell(create_user)
    proxy = lab.start("traefik", "sh", "-ec", start_traefik, host=lab.n1)
    lab.add_backend("old", 8080, NAMESPACE)
    http, https = (*RESOLVE, f"http://{HOST}"), (*RESOLVE, "--cacert", "tls.crt", f"https://{HOST}")
    lab.expect_response("nothing is routed without an Ingress", lab.lan, NOT_FOUND, *http)

    lab.administrator_shell(publish)
    lab.expect_response("HTTP reaches the pod", lab.lan, "old", *http)
    lab.expect_response("HTTPS reaches the pod, with the Secret's certificate", lab.lan, "old", *https)
    lab.expect_response("other hosts are not routed", lab.lan, NOT_FOUND, f"http://{ADDRESS}")

    def status():
        return lab.cluster.api(f"/apis/networking.k8s.io/v1/namespaces/{NAMESPACE}/ingresses/web").get("status")

    published = {"loadBalancer": {"ingress": [{"ip": ADDRESS}]}}
    lab.eventually("Traefik writes the Ingress status", lambda: differs(status(), published))
    table = lab.kubectl("get", "ingress", "-n", NAMESPACE).stdout
    lab.expect("kubectl shows the address", [] if ADDRESS in table else [table])
    lab.cluster.cli("apply", "-f", "ingress.yaml")
    lab.expect("applying the Ingress again keeps its status", differs(status(), published))

    lab.add_backend("new", 8081, NAMESPACE)
    answers = set()

    def unused_pods():
        answers.add(lab.lan.run("curl", "-sS", "--max-time", 5, *http).stdout)
        return differs(answers, {"old", "new"})

    lab.eventually("two pods with one address share the requests", unused_pods)
    lab.remove_backend("old")
    lab.expect_response("a terminating pod gets no requests", lab.lan, "new", *http)

    issue_certificate(lab)
    lab.administrator_shell(publish)
    lab.expect_response("a renewed certificate is served", lab.lan, "new", *https)

    route_to_headless_service(lab)
    lab.expect_response("Traefik finds a pod through EndpointSlices", lab.lan, "direct", *http)

    other_class = json.dumps({"spec": {"ingressClassName": "other"}})
    lab.kubectl("patch", "ingress", "web", "-n", NAMESPACE, "-p", other_class)
    lab.expect_response("an Ingress of another class is not routed", lab.lan, NOT_FOUND, *http)
    proxy.require_running()
    lab.expect_no_errors(proxy, harmless=CACHE_LAG)
    expect_least_privilege(lab)
