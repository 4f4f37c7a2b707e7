"""The record kinds: defaults, validation, immutable fields, patches and the initial status."""

from collections.abc import Iterator
from functools import partial

from cli.tests.differential.case import MERGE_PATCH, STRATEGIC_PATCH, Case, Json, Session, compact
from cli.tests.differential.record_differences import RECORDS
from cli.tests.differential.records import KINDS, LABELS, RBAC, edited, leaves
from cli.tests.differential.services import changes

SELECTORS = [
    {"matchLabels": {"a b": "c"}},
    {"matchExpressions": [{"key": "app", "operator": "In", "values": ["web"]}]},
    {"matchExpressions": [{"key": "app", "operator": "In"}]},
    {"matchExpressions": [{"key": "app", "operator": "Is"}]},
]
PATH = "spec.rules.0.http.paths.0"
CPU = {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}
QUEUE = {"metric": {"name": "queue"}, "target": {"type": "AverageValue", "averageValue": "5"}}
METRICS = [
    {"type": "Resource", "resource": CPU},
    {"type": "Resource", "resource": CPU | {"name": ""}},
    {"type": "Resource", "resource": CPU | {"target": {"type": "x", "averageUtilization": 50}}},
    {"type": "ContainerResource", "containerResource": CPU | {"container": "web"}},
    {"type": "ContainerResource", "containerResource": CPU},
    {"type": "Pods", "pods": QUEUE},
    {"type": "Pods", "pods": QUEUE | {"metric": {}}},
    {"type": "Object", "object": QUEUE | {"describedObject": {"kind": "Service", "name": "web"}}},
    {"type": "Object", "object": QUEUE},
    {"type": "External", "external": QUEUE},
    {"type": "External"},
    {"type": "x"},
]
BEHAVIORS = [
    {},
    {"scaleDown": {"stabilizationWindowSeconds": 60}},
    {"scaleUp": {"selectPolicy": "x"}},
    {"scaleUp": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 60}]}},
    {"scaleUp": {"policies": [{}]}},
]
PORTS = [{}, {"port": 80}, {"port": "http"}, {"port": 0}, {"port": "a b"}, {"protocol": "x"}, {"endPort": 90}]
PORTS += [{"port": 80, "endPort": end} for end in (79, 90)]
PEERS = [{}, {"podSelector": {}}, {"namespaceSelector": SELECTORS[0]}, {"ipBlock": {"cidr": "x"}}]
PEERS += [{"ipBlock": {"cidr": "10.0.0.0/8", "except": [inner]}} for inner in ("10.1.0.0/16", "192.0.2.0/24")]
PEERS += [{"ipBlock": {"cidr": "10.0.0.0/8"}, "podSelector": {}}]

# For each group of kinds, the values that are tried at each path.
Table = dict[tuple[str, ...], dict[str, list[Json]]]
WORKLOADS = ("Deployment", "StatefulSet", "DaemonSet")
ROLES, BINDINGS = ("Role", "ClusterRole"), ("RoleBinding", "ClusterRoleBinding")
CREATED: Table = {
    WORKLOADS: {
        "spec.selector": [None, {}, {"matchLabels": {"app": "other"}}, SELECTORS[1]],
        "spec.minReadySeconds": [-1],
        "spec.template.spec.containers": [[]],
        "spec.template.spec.containers.0.image": [None, "web"],
        "spec.template.spec.containers.0.ports": [[{"containerPort": 80}], [{"containerPort": 65536}]],
        "spec.template.spec.restartPolicy": ["Never"],
    },
    ("Deployment",): {
        "spec.replicas": [0, -1],
        "spec.strategy": [{"type": "Recreate"}, {"type": "Recreate", "rollingUpdate": {}}],
        "spec.strategy.rollingUpdate.maxSurge": [2, "5"],
    },
    ("StatefulSet",): {"spec.podManagementPolicy": ["Parallel", "x"], "spec.updateStrategy.type": ["OnDelete"]},
    ("ConfigMap", "Secret"): {"data": [None, {"..a": ""}, {"a b": ""}], "immutable": [True]},
    ("ConfigMap",): {"binaryData": [{"key": "YQ=="}, {"other": "YQ=="}]},
    ("Secret",): {"stringData": [{"key": "b"}], "type": ["kubernetes.io/tls", "example.com/a"]},
    ("Lease",): {
        "spec.leaseDurationSeconds": [0, 15],
        "spec.leaseTransitions": [-1],
        "spec.renewTime": ["2030-01-31T12:00:00.000000Z", "2030-01-31T12:00:00Z"],
    },
    ("Ingress",): {
        "spec.rules": [None],
        "spec.rules.0.host": ["*.example.com", "192.0.2.1", "A"],
        f"{PATH}.path": ["a", "/a/../b"],
        f"{PATH}.pathType": [None, "x"],
        f"{PATH}.backend": [{}],
    },
    ("IngressClass",): {"spec.controller": [None, "a"], "spec.parameters": [{"kind": "A", "name": "a"}]},
    ("ResourceQuota",): {"spec.hard": [{"pod": "1"}, {"pods": "-1"}, {"pods": "1000"}, {"persistentvolumeclaims": 2}]},
    ("ServiceAccount", "Role", "RoleBinding", "NetworkPolicy"): {"metadata.name": ["a.b", "system:A_b", "..", "a%b"]},
    ("ServiceAccount",): {"automountServiceAccountToken": [False], "imagePullSecrets": [[], [{"name": "a"}]]},
    ROLES: {
        "rules": [None, [{}], [{"nonResourceURLs": ["/metrics"], "verbs": ["get"]}]],
        "rules.0.verbs": [[]],
        "rules.0.resourceNames": [["a"]],
        "rules.0.nonResourceURLs": [["/metrics"]],
    },
    ("ClusterRole",): {"aggregationRule": [{}, {"clusterRoleSelectors": [{"matchLabels": LABELS}]}]},
    BINDINGS: {
        "roleRef": [None],
        "roleRef.apiGroup": [RBAC, "x"],
        "roleRef.kind": ["Role"],
        "roleRef.name": ["system:a", "a/b"],
        "subjects": [None],
        "subjects.0": [{"kind": "ServiceAccount", "name": name, "namespace": "a"} for name in ("a", "A")],
        "subjects.0.kind": ["Group", "ServiceAccount", "x"],
        "subjects.0.name": [None],
        "subjects.0.apiGroup": ["x"],
    },
    ("PodDisruptionBudget",): {
        "spec": [None, {"minAvailable": 1, "maxUnavailable": 1}],
        "spec.minAvailable": [0, -1, "50%", "101%", "1"],
        "spec.maxUnavailable": [1],
        "spec.selector": [{}, *SELECTORS],
        "spec.unhealthyPodEvictionPolicy": ["AlwaysAllow", "x"],
    },
    ("HorizontalPodAutoscaler",): {
        "spec.minReplicas": [3, 4],
        "spec.maxReplicas": [None, 0],
        "spec.scaleTargetRef.kind": [None],
        "spec.scaleTargetRef.name": [None],
        "spec.metrics": [[metric] for metric in METRICS],
        "spec.behavior": BEHAVIORS,
    },
    ("PersistentVolumeClaim",): {
        "spec.accessModes": [None, ["x"], ["ReadWriteOncePod", "ReadOnlyMany"]],
        "spec.resources": [None],
        "spec.resources.requests.storage": ["0", "-1Gi", 1024],
        "spec.storageClassName": ["", "fast", "A"],
        "spec.volumeMode": ["Block", "x"],
        "spec.selector": SELECTORS[:2],
    },
    ("NetworkPolicy",): {
        "spec": [None],
        "spec.podSelector": SELECTORS[:2],
        "spec.policyTypes": [["Egress"], ["x"]],
        "spec.ingress": [[], [{}], *([{"ports": [port]}] for port in PORTS)],
        "spec.egress": [[{"to": [peer]}] for peer in PEERS],
    },
}
UPDATED: Table = {
    WORKLOADS: {"spec.minReadySeconds": [5], "spec.selector": [SELECTORS[1]]},
    ("StatefulSet",): {"spec.serviceName": ["web"], "spec.revisionHistoryLimit": [1]},
    ("ConfigMap", "Secret"): {"data.key": ["Yg=="]},
    ("Secret",): {"type": ["example.com/a"]},
    ("Lease",): {"spec.holderIdentity": ["b"]},
    ("Ingress",): {"spec.ingressClassName": ["edge"]},
    ("IngressClass",): {"spec.controller": ["example.com/b"]},
    ("ResourceQuota",): {"spec.hard.pods": ["5"], "spec.scopes": [["BestEffort"]]},
    ("ServiceAccount",): {"secrets": [[{"name": "a"}]]},
    ROLES: {"rules.0.verbs": [["list"]]},
    BINDINGS: {"roleRef.name": ["edit"], "subjects.0.name": ["bob"]},
    ("PodDisruptionBudget",): {"spec.minAvailable": [1]},
    ("HorizontalPodAutoscaler",): {"spec.maxReplicas": [5]},
    ("PersistentVolumeClaim",): {"spec.accessModes": [["ReadWriteMany"]], "spec.resources.requests.storage": ["2Gi"]},
    ("NetworkPolicy",): {"spec.egress": [[{}]]},
}
# Strategic merge patches: the fields of the new object, and the patch.
PATCHED = [
    ("ServiceAccount", {"secrets": [{"name": "a"}]}, {"secrets": [{"name": "b"}]}),
    ("ServiceAccount", {"imagePullSecrets": [{"name": "a"}]}, {"imagePullSecrets": [{"name": "b"}]}),
    ("RoleBinding", {}, {"subjects": [{"kind": "Group", "name": "b"}]}),
    ("PodDisruptionBudget", {}, {"spec": {"selector": {"matchLabels": {"tier": "a"}}}}),
    ("NetworkPolicy", {"spec.podSelector.matchLabels": LABELS}, {"spec": {"podSelector": {"matchLabels": {"a": "b"}}}}),
]


def manifest(kind: str, edits: Json, session: Session) -> Json:
    """The object is named after the namespace, so that a cluster-scoped one is unique too."""
    head = {"apiVersion": KINDS[kind].api_version, "kind": kind, "metadata": {"name": session.namespace}}
    return edited(head | KINDS[kind].fields, edits)


def added(sent: Json, stored: Json, ignored: tuple[str, ...] = ()) -> Json:
    """Returns what the server has changed, apart from the metadata that every kind has."""
    metadata = {key: stored["metadata"].get(key) for key in ("name", "generation", "finalizers")}
    kept = {key: value for key, value in stored.items() if key not in ignored} | {"metadata": metadata}
    return changes(leaves(sent), leaves(kept))


def create(kind: str, edits: Json, session: Session) -> None:
    sent = manifest(kind, edits, session)
    session.answer("create", session.call("POST", KINDS[kind].collection(session), sent), partial(added, sent))


def update(kind: str, edits: Json, session: Session) -> None:
    """Uses a patch and leaves out the status, because controllers write to some of the kinds."""
    collection, old = KINDS[kind].collection(session), manifest(kind, {}, session)
    session.must("POST", collection, old)
    new = edited(old, edits)
    response = session.call("PATCH", f"{collection}/{session.namespace}", new, MERGE_PATCH)
    session.answer("update", response, partial(added, new, ignored=("status",)))


def patch(kind: str, edits: Json, body: Json, session: Session) -> None:
    collection, old = KINDS[kind].collection(session), manifest(kind, edits, session)
    session.must("POST", collection, old)
    response = session.call("PATCH", f"{collection}/{session.namespace}", body, STRATEGIC_PATCH)
    session.answer("patch", response, partial(added, old))


def life(kind: str, session: Session) -> None:
    collection, sent = KINDS[kind].collection(session), manifest(kind, {}, session)
    path = f"{collection}/{session.namespace}"
    if not session.answer("put", session.call("PUT", path, sent)).ok:
        session.must("POST", collection, sent)
    session.answer("create again", session.call("POST", collection, sent))
    session.note("status", session.call("GET", f"{path}/status").code)
    session.note("delete", session.call("DELETE", path).code)


def rows(table: Table) -> Iterator[tuple[str, Json]]:
    for kinds, paths in table.items():
        yield from ((kind, {path: value}) for kind in kinds for path, values in paths.items() for value in values)


def cases() -> Iterator[Case]:
    yield from (Case(f"{kind} life", partial(life, kind), True) for kind in KINDS)
    for kind, edits in [*((kind, {}) for kind in KINDS), *rows(CREATED)]:
        yield Case(f"{kind} create {compact(edits)}", partial(create, kind, edits), True)
    for kind, edits in rows(UPDATED):
        yield Case(f"{kind} update {compact(edits)}", partial(update, kind, edits), True)
    for kind, edits, body in PATCHED:
        yield Case(f"{kind} patch {compact(body)}", partial(patch, kind, edits, body), True)


DIFFERENCES = RECORDS
