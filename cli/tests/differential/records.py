"""A valid object of each record kind, and the edits that the cases make to it."""

import copy
from dataclasses import dataclass

from cli.tests.differential.case import Json, Session

RBAC = "rbac.authorization.k8s.io"
LABELS = {"app": "web"}
TEMPLATE = {"metadata": {"labels": LABELS}, "spec": {"containers": [{"name": "web", "image": "web:1"}]}}
WORKLOAD = {"spec": {"selector": {"matchLabels": LABELS}, "template": TEMPLATE}}
BACKEND = {"service": {"name": "web", "port": {"number": 80}}}
ROUTE = {"host": "example.com", "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": BACKEND}]}}
ROLE = {"rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]}
BINDING = {"roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": [{"kind": "User", "name": "anna"}]}
CLAIM = {"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}
TARGET = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}


@dataclass(frozen=True)
class Kind:
    api_version: str
    plural: str
    fields: Json
    namespaced: bool = True

    def collection(self, session: Session) -> str:
        root = "/apis" if "/" in self.api_version else "/api"
        namespace = f"/namespaces/{session.namespace}" if self.namespaced else ""
        return f"{root}/{self.api_version}{namespace}/{self.plural}"


KINDS = {
    "Deployment": Kind("apps/v1", "deployments", WORKLOAD),
    "StatefulSet": Kind("apps/v1", "statefulsets", WORKLOAD),
    "DaemonSet": Kind("apps/v1", "daemonsets", WORKLOAD),
    "ConfigMap": Kind("v1", "configmaps", {"data": {"key": "a"}}),
    "Secret": Kind("v1", "secrets", {"data": {"key": "YQ=="}}),
    "Lease": Kind("coordination.k8s.io/v1", "leases", {"spec": {"holderIdentity": "a"}}),
    "Ingress": Kind("networking.k8s.io/v1", "ingresses", {"spec": {"rules": [ROUTE]}}),
    "IngressClass": Kind("networking.k8s.io/v1", "ingressclasses", {"spec": {"controller": "example.com/a"}}, False),
    "ResourceQuota": Kind("v1", "resourcequotas", {"spec": {"hard": {"pods": "10"}}}),
    "ServiceAccount": Kind("v1", "serviceaccounts", {}),
    "Role": Kind(f"{RBAC}/v1", "roles", ROLE),
    "ClusterRole": Kind(f"{RBAC}/v1", "clusterroles", ROLE, False),
    "RoleBinding": Kind(f"{RBAC}/v1", "rolebindings", BINDING),
    "ClusterRoleBinding": Kind(f"{RBAC}/v1", "clusterrolebindings", BINDING, False),
    "PodDisruptionBudget": Kind("policy/v1", "poddisruptionbudgets", {"spec": {"selector": {"matchLabels": LABELS}}}),
    "HorizontalPodAutoscaler": Kind(
        "autoscaling/v2", "horizontalpodautoscalers", {"spec": {"scaleTargetRef": TARGET, "maxReplicas": 3}}
    ),
    "PersistentVolumeClaim": Kind("v1", "persistentvolumeclaims", CLAIM),
    "NetworkPolicy": Kind("networking.k8s.io/v1", "networkpolicies", {"spec": {"podSelector": {}}}),
}


def edited(manifest: Json, edits: Json) -> Json:
    """Returns a copy in which each path of `edits`, such as "rules.0.verbs", has its value. None removes a field."""
    manifest = copy.deepcopy(manifest)
    for path, value in edits.items():
        *parents, last = path.split(".")
        parent = manifest
        for name in parents:
            parent = parent[int(name)] if name.isdigit() else parent.setdefault(name, {})
        if value is None:
            parent.pop(last, None)
        else:
            parent[int(last) if last.isdigit() else last] = copy.deepcopy(value)
    return manifest


def leaves(value: Json, path: str = "") -> dict[str, Json]:
    """Returns the values that are neither null nor have children, by path."""
    if isinstance(value, dict | list) and value:
        children = value.items() if isinstance(value, dict) else enumerate(value)
        return {at: leaf for key, child in children for at, leaf in leaves(child, f"{path}.{key}".lstrip(".")).items()}
    return {} if value is None else {path: value}
