"""The Endpoints and EndpointSlices that are derived from a Service's selector."""

import random
from collections.abc import Iterator
from functools import partial

from cli.tests.differential.case import MERGE_PATCH, Case, Difference, Json, Mismatch, Session, compact
from cli.tests.differential.endpoint_views import note_generated, only_in

HTTP, DNS = {"name": "http", "containerPort": 8080}, {"name": "dns", "containerPort": 5353, "protocol": "UDP"}
# Pods are described by a name here, so that a case's name can show them all.
PODS: dict[str, Json] = {
    "ready": {},
    "not-ready": {"ready": "False"},
    "unknown": {"ready": "Unknown"},
    "pending": {"phase": "Pending"},
    "succeeded": {"phase": "Succeeded"},
    "failed": {"phase": "Failed"},
    "terminating": {"delete": True},
    "terminating-not-ready": {"delete": True, "ready": "False"},
    "no-address": {"families": ""},
    "ipv4": {"families": "4"},
    "ipv6": {"families": "6"},
    "ipv6-first": {"families": "64"},
    "no-ports": {"ports": []},
    "other-number": {"ports": [HTTP | {"containerPort": 9090}]},
    "other-protocol": {"ports": [HTTP | {"protocol": "UDP"}]},
    "sidecar": {
        "ports": [],
        "spec": {"initContainers": [{"name": "i", "image": "i", "restartPolicy": "Always", "ports": [HTTP]}]},
    },
    "init-container": {"ports": [], "spec": {"initContainers": [{"name": "i", "image": "i", "ports": [HTTP]}]}},
    "hostname": {"spec": {"hostname": "db-0", "subdomain": "web"}},
    "other-subdomain": {"spec": {"hostname": "db-1", "subdomain": "other"}},
    "no-zone": {"node": "plain"},
    "other-zone": {"node": "west"},
    "other-label": {"app": "other"},
}
WITHOUT_NODE = {"missing-node": {"node": "missing"}, "no-node": {"node": ""}}
NAMED = {"name": "a", "port": 80, "targetPort": "http"}
CHOICES: dict[str, list[Json]] = {
    "ports": [
        [NAMED],
        [NAMED, {"name": "b", "port": 53, "targetPort": "dns", "protocol": "UDP"}],
        [NAMED, {"name": "b", "port": 81, "targetPort": 8081, "appProtocol": "kubernetes.io/h2c"}],
    ],
    "trafficDistribution": ["PreferClose", "PreferSameZone", "PreferSameNode"],
    "publishNotReadyAddresses": [True],
    "clusterIP": ["None"],
    "ipFamilies": [["IPv6"]],
    "ipFamilyPolicy": ["RequireDualStack"],
    "internalTrafficPolicy": ["Local"],
}
CHANGES: list[tuple[Json, str, Json]] = [
    ({}, "services/web", {"spec": {"trafficDistribution": "PreferSameNode"}}),
    ({"trafficDistribution": "PreferSameNode"}, "services/web", {"spec": {"trafficDistribution": "PreferSameZone"}}),
    ({"trafficDistribution": "PreferSameZone"}, "services/web", {"spec": {"trafficDistribution": None}}),
    ({}, "services/web", {"spec": {"ports": [NAMED]}}),
    ({}, "services/web", {"spec": {"selector": {"app": "other"}}}),
    ({}, "services/web", {"spec": {"ipFamilyPolicy": "RequireDualStack"}}),
    ({}, "services/web", {"spec": {"type": "ExternalName", "externalName": "example.com"}}),
    ({}, "services/web", {"metadata": {"labels": {"team": "a"}}}),
    ({}, "services/web", {"metadata": {"annotations": {"service.kubernetes.io/topology-mode": "Disabled"}}}),
    ({"ports": [NAMED]}, "services/web", {"spec": {"selector": None}}),
    ({}, "pods/ready", {"metadata": {"labels": {"app": "other"}}}),
    ({}, "pods/ready/status", {"status": {"conditions": [{"type": "Ready", "status": "False"}]}}),
]


def create_nodes(session: Session) -> None:
    for name in ("east", "west", "plain"):
        labels = {} if name == "plain" else {"topology.kubernetes.io/zone": name}
        session.must("POST", "/api/v1/nodes", {"metadata": {"name": f"{session.namespace}-{name}", "labels": labels}})


def create_pod(session: Session, name: str, number: int) -> None:
    pod = (PODS | WITHOUT_NODE)[name]
    node = pod.get("node", "east")
    spec = {
        "nodeName": node and f"{session.namespace}-{node}",
        "containers": [{"name": "main", "image": "nginx", "ports": pod.get("ports", [HTTP, DNS])}],
        **pod.get("spec", {}),
    }
    metadata = {"name": name, "labels": {"app": pod.get("app", "web")}, "finalizers": ["example.com/hold"]}
    session.must("POST", "pods", {"metadata": metadata, "spec": spec})
    by_family = {"4": f"10.{number // 250 + 1}.{number % 250}.", "6": f"fd00:{number + 1:x}::"}
    host = list(PODS | WITHOUT_NODE).index(name) + 1
    addresses = [{"ip": f"{by_family[family]}{host}"} for family in pod.get("families", "46")]
    status = {
        "phase": pod.get("phase", "Running"),
        "conditions": [{"type": "Ready", "status": pod.get("ready", "True")}],
    }
    status |= {"podIP": addresses[0]["ip"], "podIPs": addresses} if addresses else {}
    session.must("PATCH", f"pods/{name}/status", {"status": status}, MERGE_PATCH)
    if pod.get("delete"):
        session.must("DELETE", f"pods/{name}", {"gracePeriodSeconds": 3600})


def derive(spec: Json, pods: list[str], change: tuple[str, Json] | None, number: int, session: Session) -> None:
    """`number` gives the case pod addresses of its own, because Fairlead serves an address on only one node."""
    create_nodes(session)
    for name in pods:
        create_pod(session, name, number)
    spec = {"selector": {"app": "web"}, "ports": [{"port": 80}], **spec}
    session.must("POST", "services", {"metadata": {"name": "web"}, "spec": spec})
    note_generated(session, "created")
    if change:
        session.must("PATCH", *change, MERGE_PATCH)
        note_generated(session, "changed")


def metadata_of_generated(session: Session) -> None:
    spec = {"selector": {"app": "web"}, "clusterIP": "None"}
    session.must("POST", "services", {"metadata": {"name": "web", "labels": {"team": "a"}}, "spec": spec})
    note_generated(session, "created")
    session.note("labels of Endpoints", session.must("GET", "endpoints/web")["metadata"]["labels"])
    owners = session.must("GET", "endpointslices")["items"][0]["metadata"].get("ownerReferences", [])
    session.note("owners of the slice", [owner["kind"] for owner in owners])


def inputs() -> Iterator[tuple[Json, list[str], tuple[str, Json] | None]]:
    for spec in ({}, {"ports": [NAMED]}, {"publishNotReadyAddresses": True}, {"trafficDistribution": "PreferSameNode"}):
        yield spec, list(PODS), None
    for spec in (
        {},
        {"ipFamilies": ["IPv6"]},
        {"ipFamilyPolicy": "RequireDualStack"},
        {"clusterIP": "None", "ports": []},
    ):
        for pods in ([], ["ipv4"], ["ipv6"], ["ipv6-first"]):
            yield spec, pods, None
    yield {"type": "ExternalName", "externalName": "example.com"}, ["ready"], None
    for spec in ({}, {"publishNotReadyAddresses": True}):
        yield spec, ["ready", "missing-node"], None
    yield {}, ["ready", "no-node"], None
    for spec, resource, patch in CHANGES:
        yield spec, ["ready", "no-ports", "other-label"], (resource, patch)
    rng = random.Random(1)
    for _ in range(30):
        spec = {field: rng.choice(CHOICES[field]) for field in rng.sample(list(CHOICES), rng.randint(2, 4))}
        yield spec, rng.sample(list(PODS), 4), None


def cases() -> Iterator[Case]:
    for number, (spec, pods, change) in enumerate(inputs()):
        name = f"{compact(spec)} with pods {'of every kind' if pods == list(PODS) else compact(pods)}"
        name += f", then patch {change[0]} {compact(change[1])}" if change else ""
        yield Case(name, partial(derive, spec, pods, change, number), concurrent=True)
    yield Case("metadata", metadata_of_generated, concurrent=True)


def differs_in_pod(name: str, mismatch: Mismatch) -> bool:
    rows = only_in(mismatch.kubernetes, mismatch.fairlead) | only_in(mismatch.fairlead, mismatch.kubernetes)
    return bool(rows) and all(row.endswith(f"Pod/{name}") for row in rows)


def is_unbound_pod(mismatch: Mismatch) -> bool:
    return '"no-node"' in mismatch.case and (mismatch.kubernetes is None or differs_in_pod("no-node", mismatch))


def is_after_selector(mismatch: Mismatch) -> bool:
    patches = ('{"selector":null}}', '"type":"ExternalName"}}')
    return mismatch.case.endswith(patches) and mismatch.label in {"changed: slices", "changed: slice labels"}


DIFFERENCES = [
    Difference("generated-metadata", lambda found: found.label in {"labels of Endpoints", "owners of the slice"}),
    Difference("unbound-pod", is_unbound_pod),
    Difference(
        "missing-node", lambda found: found.label.endswith(": endpoints") and differs_in_pod("missing-node", found)
    ),
    Difference("selector-removed", is_after_selector),
]
