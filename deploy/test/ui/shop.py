"""A small, plausible set of Services in the namespaces `shop` and `monitoring`."""

from deploy.harness.case import differs

PUBLIC_ADDRESS = "10.0.0.200"
STOREFRONT_PORT, CHECKOUT_PORT, CACHE_PORT = 8080, 8081, 6379
# In the order of the list page while all are healthy.
SERVICES = [
    "default/kubernetes",
    "monitoring/grafana",
    "monitoring/prometheus",
    "shop/cache",
    "shop/checkout",
    "shop/payments",
    "shop/postgres",
    "shop/storefront",
]


def namespace(name):
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}


def service(namespace, name, port=80, labels=None, annotations=None, **spec):
    """A Service for the pods with the label app=NAME. None removes a field of `spec`."""
    spec = {"selector": {"app": name}, "ports": [{"name": "http", "port": port, "targetPort": "http"}]} | spec
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name, "namespace": namespace, "labels": labels or {}, "annotations": annotations or {}},
        "spec": {field: value for field, value in spec.items() if value is not None},
    }


def create(lab):
    """Returns when every backend is ready."""
    first, second, third = lab.nodes
    lab.cli("create", "addresspool", "lan", "--addresses", f"{PUBLIC_ADDRESS}-10.0.0.210")
    contact = {"example.com/on-call": "web-team@example.com"}
    lab.cluster.apply(
        [
            namespace("shop"),
            namespace("monitoring"),
            service("shop", "storefront", 80, {"team": "web", "tier": "frontend"}, contact, type="LoadBalancer"),
            service("shop", "checkout", labels={"team": "orders"}),
            service("shop", "cache", CACHE_PORT),
            service("shop", "postgres", 5432, clusterIP="None"),
            service("shop", "payments", type="ExternalName", externalName="pay.example.com", selector=None, ports=None),
            service("monitoring", "grafana", type="NodePort"),
            service("monitoring", "prometheus", 9090),
        ]
    )
    for node in lab.nodes:
        weight = {"fairlead.io/weight": "3"} if node is first else None
        lab.add_backend(node, "shop", "storefront", STOREFRONT_PORT, annotations=weight)
        # Without a probe, only outlier ejection notices that one of these is dead.
        lab.add_backend(node, "shop", "cache", CACHE_PORT, readinessProbe=None)
    lab.add_backend(third, "shop", "storefront-old", 8090, labels={"app": "storefront"})
    lab.add_backend(first, "shop", "checkout", CHECKOUT_PORT)
    lab.add_backend(second, "shop", "postgres", 5432)
    lab.add_backend(second, "monitoring", "grafana", 3000)
    lab.add_backend(third, "monitoring", "prometheus", 9090)
    lab.require("the backends", lambda: differs(_ready_pods(lab), set(lab.backends)))
    lab.cli("wait", "service/storefront", "-n", "shop", "--for=condition=AddressAnnounced", "--timeout=120s")


def _ready_pods(lab):
    def is_ready(pod):
        return any((c["type"], c["status"]) == ("Ready", "True") for c in pod["status"].get("conditions", []))

    return {pod["metadata"]["name"] for pod in lab.cluster.api("/api/v1/pods")["items"] if is_ready(pod)}
