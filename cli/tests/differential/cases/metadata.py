"""Names, labels, annotations, finalizers, owners and preconditions, with a Service as the object."""

from collections.abc import Iterator
from functools import partial

from cli.tests.differential.case import MERGE_PATCH, Case, Json, Session, compact
from cli.tests.differential.service_differences import METADATA
from cli.tests.differential.services import PORT, merged, service

# Headless, because kube-apiserver tries every address of the range for a Service whose name is empty or has a "/".
SPEC = {"clusterIP": "None", "ports": PORT}
UID = "11111111-2222-3333-4444-555555555555"
TIME = "2020-01-01T00:00:00Z"
# The kind is unknown to the garbage collector, which therefore leaves the Service alone.
OWNER = {"apiVersion": "example.com/v1", "kind": "App", "name": "a", "uid": UID}
HOLD = "example.com/hold"
SOURCE_RANGES = "service.beta.kubernetes.io/load-balancer-source-ranges"
TOPOLOGY_MODE, TOPOLOGY_HINTS = "service.kubernetes.io/topology-mode", "service.kubernetes.io/topology-aware-hints"
KEYS = ["", "A.b_c", "a b", "-a", "a/b/c", "/a", "Example.com/a", "a" * 63, "a" * 64]
CREATED: list[Json] = [
    *({"name": name} for name in ("", "1web", "Web", "a.b", "a-", "a_b", "a" * 63, "a" * 64, "..", "a/b", "a%b", "é")),
    *({"name": "", "generateName": prefix} for prefix in ("web-", "Web-", "-", "a" * 63, "a" * 64)),
    *({"generateName": prefix} for prefix in ("other-", "Other_")),
    *({"namespace": name} for name in ("", "default")),
    *({field: {key: "a"}} for field in ("labels", "annotations") for key in KEYS),
    *({"labels": {"a": value}} for value in ("", "a b", "a" * 63, "a" * 64, "-", None, 1)),
    *({"annotations": {"a": value}} for value in ("", "é\n", None, True)),
    *({"annotations": {SOURCE_RANGES: value}} for value in ("192.0.2.0/24", "")),
    {"annotations": {TOPOLOGY_HINTS: "auto"}},
    {"annotations": {TOPOLOGY_HINTS: "auto", TOPOLOGY_MODE: "Disabled"}},
    *({"finalizers": names} for names in ([HOLD], [HOLD, HOLD], ["hold"], ["a b"], [""], ["kubernetes"])),
    {"finalizers": ["orphan", "foregroundDeletion"]},
    {"ownerReferences": [OWNER]},
    {"ownerReferences": [OWNER, OWNER]},
    *({"ownerReferences": [OWNER | {field: ""}]} for field in OWNER),
    {"ownerReferences": [OWNER | {"apiVersion": "a/b/c"}]},
    {"ownerReferences": [OWNER | {"apiVersion": "v1", "kind": "Event"}]},
    {"ownerReferences": [OWNER | {"controller": True}, OWNER | {"controller": True, "name": "b", "uid": "2"}]},
    *({"generation": number} for number in (5, -1)),
    {"uid": UID},
    {"resourceVersion": "1"},
    {"creationTimestamp": TIME},
    {"creationTimestamp": "yesterday"},
    {"deletionTimestamp": TIME, "deletionGracePeriodSeconds": 5},
    {"selfLink": "/a"},
    {"unknown": "a"},
]
UPDATED: list[Json] = [
    {},
    *({"uid": value} for value in (UID, None)),
    *({"resourceVersion": value} for value in (None, "0", "1", "999999999", "x")),
    {"name": "other"},
    {"namespace": "default"},
    {"generateName": "other-"},
    {"generation": 7},
    *({"creationTimestamp": value} for value in (TIME, None)),
    {"deletionTimestamp": TIME},
    {"deletionGracePeriodSeconds": 5},
    *({"labels": {"a": value}} for value in ("b", "b c")),
    *({"finalizers": [name]} for name in (HOLD, "hold")),
    {"ownerReferences": [OWNER, OWNER]},
]
DELETED: list[Json] = [
    {},
    *({"preconditions": {field: value}} for field, value in (("uid", UID), ("resourceVersion", "1"))),
    *({"propagationPolicy": name} for name in ("Background", "x")),
    {"propagationPolicy": "Background", "orphanDependents": False},
    *({"gracePeriodSeconds": number} for number in (30, -1)),
    *({"dryRun": [value]} for value in ("All", "x")),
]


def view(body: Json) -> Json:
    metadata = merged(body["metadata"], dict.fromkeys(("generation", "managedFields", "namespace", "resourceVersion")))
    if metadata["name"] != "web" and "generateName" in metadata:
        metadata["name"] = metadata["name"][:-5] + "?????"
    # Values that the server chose differ between runs. Only one that it took from the request is shown.
    for field in ("uid", "creationTimestamp"):
        if metadata[field] not in (UID, TIME):
            del metadata[field]
    if metadata.get("deletionTimestamp", TIME) != TIME:
        metadata["deletionTimestamp"] = "now"
    return metadata


def create(body: Json, session: Session) -> None:
    session.answer("create", session.call("POST", "services", body), view)


def create_unviewed(body: Json, session: Session) -> None:
    session.answer("create", session.call("POST", "services", body))


def update(method: str, fields: Json, session: Session) -> None:
    live = session.must("POST", "services", service(SPEC))
    if method == "PUT":
        response = session.call("PUT", "services/web", live | {"metadata": merged(live["metadata"], fields)})
    else:
        response = session.call("PATCH", "services/web", {"metadata": fields}, MERGE_PATCH)
    session.answer("update", response, view)


def put_missing(fields: Json, session: Session) -> None:
    session.answer("put", session.call("PUT", "services/web", service(SPEC, **fields)), view)


def delete(options: Json, session: Session) -> None:
    session.must("POST", "services", service(SPEC))
    session.answer("delete", session.call("DELETE", "services/web", options))
    session.answer("get", session.call("GET", "services/web"))


def count_generations(session: Session) -> None:
    def generation(body: Json) -> Json:
        return {"generation": body["metadata"].get("generation")}

    session.answer("create", session.call("POST", "services", service(SPEC)), generation)
    patch = {"spec": {"selector": {"app": "web"}}}
    session.answer("update", session.call("PATCH", "services/web", patch, MERGE_PATCH), generation)


def finalize(session: Session) -> None:
    session.must("POST", "services", service(SPEC, finalizers=[HOLD]))
    session.answer("delete", session.call("DELETE", "services/web"), view)
    for label, fields in (
        ("add a finalizer", {"finalizers": [HOLD, "example.com/other"]}),
        ("undelete", {"deletionTimestamp": None}),
        ("label", {"labels": {"a": "b"}}),
    ):
        session.answer(label, session.call("PATCH", "services/web", {"metadata": fields}, MERGE_PATCH), view)
    session.answer("release", session.call("PATCH", "services/web", {"metadata": {"finalizers": None}}, MERGE_PATCH))
    session.answer("get", session.call("GET", "services/web"))


def cases() -> Iterator[Case]:
    yield from (Case(f"create {compact(fields)}", partial(create, service(SPEC, **fields))) for fields in CREATED)
    for size in (256 * 1024, 256 * 1024 + 1):
        body = service(SPEC, annotations={"a": "a" * (size - 1)})
        yield Case(f"create with {size} bytes of annotations", partial(create_unviewed, body))
    for ranges in ("192.0.2.0/24, 198.51.100.0/24", "x", " "):
        body = service({"type": "LoadBalancer", "ports": PORT}, annotations={SOURCE_RANGES: ranges})
        yield Case(f"create LoadBalancer with {SOURCE_RANGES}={compact(ranges)}", partial(create, body))
    for method in ("PUT", "PATCH"):
        yield from (Case(f"{method} {compact(fields)}", partial(update, method, fields)) for fields in UPDATED)
    for fields in ({}, {"uid": UID}, {"resourceVersion": "1"}):
        yield Case(f"PUT a missing Service {compact(fields)}", partial(put_missing, fields))
    yield from (Case(f"DELETE {compact(options)}", partial(delete, options)) for options in DELETED)
    yield Case("generation", count_generations)
    yield Case("finalizers", finalize)


DIFFERENCES = METADATA
