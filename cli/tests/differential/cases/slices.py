"""Validation, defaults and updates of client-written EndpointSlices."""

from collections.abc import Iterator
from functools import partial

from cli.tests.differential.case import MERGE_PATCH, Case, Difference, Json, Mismatch, Session, compact
from cli.tests.differential.endpoint_views import is_accepted_with_warning, is_invalid

BASE = {"addressType": "IPv4", "endpoints": [{"addresses": ["10.1.0.1"]}], "ports": [{"port": 80}]}
ADDRESSES = {
    "IPv4": [
        *("10.1.0.1", "", "010.1.0.1", "10.1.0", " 10.1.0.1", "0.0.0.0", "127.0.0.1", "169.254.0.1", "224.0.0.1"),
        *("224.0.1.1", "255.255.255.255", "fd00::1", "::ffff:10.1.0.1", "example.com"),
    ],
    "IPv6": [
        "fd00::1",
        "FD00::1",
        "fd00:0:0::1",
        "::",
        "::1",
        "fe80::1",
        "ff02::1",
        "ff05::1",
        "::ffff:10.1.0.1",
        "10.1.0.1",
    ],
    "FQDN": [
        "example.com",
        "example.com.",
        "example",
        "Example.com",
        "",
        "10.1.0.1",
        f"{'a' * 64}.com",
        "*.example.com",
    ],
    "": ["10.1.0.1"],
    "IP": ["10.1.0.1"],
}
ENDPOINT_FIELDS: list[Json] = [
    *({"addresses": addresses} for addresses in ([], ["10.1.0.1", "10.1.0.1"], ["10.1.0.1", "x"])),
    *({"hostname": name} for name in ("db-0", "", "a.b", "A")),
    *({"nodeName": name} for name in ("n1.example", "", "N_1")),
    *({"zone": name} for name in ("east", "", "not a label")),
    *(
        {"conditions": value}
        for value in ({}, {"ready": False}, {"ready": True, "serving": False, "terminating": True})
    ),
    *(
        {"targetRef": value}
        for value in ({}, {"kind": "Node", "name": "n1"}, {"kind": "Pod", "name": "p", "fieldPath": "x"})
    ),
    {"deprecatedTopology": {"a": "b"}},
    {"hints": {}},
    *(
        {"hints": {kind: [{"name": name} for name in names]}}
        for kind in ("forZones", "forNodes")
        for names in ([], ["a"], [""], ["A_b"], ["a b"], ["a", "a"], list("abcdefgh"), list("abcdefghi"))
    ),
]
PORTS: list[Json] = [
    *(
        [],
        [{}],
        [{"port": 80}, {"port": 81}],
        [{"port": 80}, {"name": "b", "port": 80}],
        [{"name": "a"}, {"name": "a"}],
    ),
    *([{"port": number}] for number in (0, -1, 65535, 65536)),
    *([{"name": name}] for name in ("longer-than-15-characters", "80", "A", "a.b")),
    *([{"protocol": name}] for name in ("UDP", "SCTP", "tcp", "")),
    *([{"appProtocol": name}] for name in ("kubernetes.io/h2c", "", "a b")),
]
UPDATES: list[Json] = [
    {},
    {"addressType": "IPv6", "endpoints": []},
    {"endpoints": None},
    {"endpoints": [{"addresses": ["127.0.0.1"]}]},
    {"ports": [{"port": 81}]},
    {"ports": [{"port": 0}]},
    {"metadata": {"labels": {"a": "b"}}},
    {"metadata": {"annotations": {"a": "b"}}},
]


def content(item: Json) -> Json:
    fields = {field: item.get(field) or [] for field in ("endpoints", "ports")}
    for endpoint in fields["endpoints"]:
        # Fairlead returns an empty list as it was written, which means the same.
        endpoint["hints"] = {kind: hints for kind, hints in endpoint.get("hints", {}).items() if hints}
    return {"addressType": item["addressType"], "generation": item["metadata"].get("generation"), **fields}


def manifest(fields: Json) -> Json:
    return {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "web-1"},
        **BASE,
        **fields,
    }


def create(fields: Json, session: Session) -> None:
    session.answer("create", session.call("POST", "endpointslices", manifest(fields)), content)


def create_large(fields: Json, session: Session) -> None:
    session.answer("create", session.call("POST", "endpointslices", manifest(fields)))


def update(patch: Json, session: Session) -> None:
    session.must("POST", "endpointslices", manifest({}))
    session.answer("patch", session.call("PATCH", "endpointslices/web-1", patch, MERGE_PATCH), content)


def addresses(count: int) -> list[str]:
    return [f"10.1.{number // 250}.{number % 250 + 1}" for number in range(count)]


def cases() -> Iterator[Case]:
    inputs = [
        *(
            {"addressType": kind, "endpoints": [{"addresses": [text]}]}
            for kind, texts in ADDRESSES.items()
            for text in texts
        ),
        *({"endpoints": [{"addresses": ["10.1.0.1"], **fields}]} for fields in ENDPOINT_FIELDS),
        *({"ports": ports} for ports in PORTS),
        *({"metadata": {"name": name}} for name in ("a.b", "A", "web-fl-bcdfg")),
        {"endpoints": None, "ports": None},
    ]
    for fields in inputs:
        yield Case(f"create {compact(fields)}", partial(create, fields), concurrent=True)
    large = {
        **{
            f"{count} endpoints": {"endpoints": [{"addresses": [text]} for text in addresses(count)]}
            for count in (1000, 1001)
        },
        **{f"{count} addresses": {"endpoints": [{"addresses": addresses(count)}]} for count in (100, 101)},
        **{
            f"{count} ports": {"ports": [{"name": f"p{number}"} for number in range(count)]}
            for count in (101, 20000, 20001)
        },
    }
    for name, fields in large.items():
        yield Case(f"create with {name}", partial(create_large, fields), concurrent=True)
    for patch in UPDATES:
        yield Case(f"patch {compact(patch)}", partial(update, patch), concurrent=True)


def differs_in_field_path(mismatch: Mismatch) -> bool:
    expected = compact(mismatch.kubernetes).replace("spec.addressType", "addressType")
    return expected.replace('.addresses"]', '.addresses[0]"]') == compact(mismatch.fairlead)


DIFFERENCES = [
    Difference("endpoints-with-warning", is_accepted_with_warning),
    Difference("slice-field-paths", differs_in_field_path),
    Difference(
        "slice-port-numbers", lambda found: found.fairlead == found.kubernetes | {"warnings": ["ports[0].port"]}
    ),
    Difference("reserved-slice-names", lambda found: "web-fl-" in found.case and is_invalid(found.fairlead)),
]
