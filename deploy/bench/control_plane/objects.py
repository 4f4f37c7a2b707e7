"""The Services and pods of the benchmarks, and the REST requests that write them."""

import json
from dataclasses import dataclass
from ipaddress import IPv4Network

# The node of the real agent or of kube-proxy.
NODE = "node"
POD_RANGE = IPv4Network("10.244.0.0/16")
TARGET_PORT = 8080

Request = dict[str, str]
# Requests that one client sends in order.
Line = list[Request]


def request(method: str, path: str, body: object = None) -> Request:
    return {"method": method, "path": f"/api/v1/{path}", "body": json.dumps(body) if body else ""}


def create(kind: str, name: str, namespace: str | None = None, app: str | None = None, **fields: object) -> Request:
    metadata = {"name": name, **({"labels": {"app": app}} if app else {})}
    path = (f"namespaces/{namespace}/" if namespace else "") + f"{kind.lower()}s"
    return request("POST", path, {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields})


def readiness(ready: bool) -> dict[str, object]:
    return {"conditions": [{"type": "Ready", "status": str(ready)}]}


@dataclass(frozen=True)
class Service:
    name: str
    namespace: str = "default"
    ports: int = 1
    type: str = "ClusterIP"

    @property
    def path(self) -> str:
        return f"namespaces/{self.namespace}/services/{self.name}"

    def create(self) -> Request:
        ports = [{"name": f"p{n}", "port": 80 + n, "targetPort": TARGET_PORT + n} for n in range(self.ports)]
        spec = {"type": self.type, "selector": {"app": self.name}, "ports": ports}
        return create("Service", self.name, self.namespace, spec=spec)

    def annotate(self) -> Request:
        """The client replaces @UNIQUE@ with a new value in every request."""
        return request("PATCH", self.path, {"metadata": {"annotations": {"example.com/round": "@UNIQUE@"}}})

    def watch_pods(self) -> Request:
        return request("GET", f"namespaces/{self.namespace}/pods?watch=true&labelSelector=app%3D{self.name}")


@dataclass(frozen=True)
class Pod:
    number: int
    service: Service
    node: str = NODE

    @property
    def path(self) -> str:
        return f"namespaces/{self.service.namespace}/pods/pod-{self.number}"

    @property
    def address(self) -> str:
        # The soak runs past the end of the range. Its pods need new addresses, or a leak per address would not show.
        return str(POD_RANGE.network_address + 2 + self.number)

    def running(self) -> dict[str, object]:
        return {"phase": "Running", "podIP": self.address, "podIPs": [{"ip": self.address}], **readiness(True)}

    def create(self, **fields: object) -> Request:
        spec = {"nodeName": self.node, "containers": [{"name": "app", "image": "none"}]}
        return create("Pod", f"pod-{self.number}", self.service.namespace, self.service.name, spec=spec, **fields)

    def create_running(self) -> Request:
        """Only for Fairlead: kube-apiserver discards the status of a new pod."""
        return self.create(status=self.running())

    def patch_status(self, status: dict[str, object]) -> Request:
        return request("PATCH", f"{self.path}/status", {"status": status})

    def delete_with_service(self) -> Line:
        return [request("DELETE", f"{self.path}?gracePeriodSeconds=0"), request("DELETE", self.service.path)]

    def flip(self) -> Line:
        """Makes the pod unready, and then ready."""
        return [self.patch_status(readiness(False)), self.patch_status(readiness(True))]


def one_pod_each(start: int, end: int) -> list[Pod]:
    """Returns pods on one node that each have a Service of their own."""
    return [Pod(number, Service(f"app-{number}")) for number in range(start, end)]
