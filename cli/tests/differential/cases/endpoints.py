"""Validation of client-written v1 Endpoints, and the EndpointSlices that mirror them."""

import random
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from cli.tests.differential.case import Case, Difference, Json, Mismatch, Response, Session, compact
from cli.tests.differential.endpoint_views import (
    is_accepted_with_warning,
    is_invalid,
    note_generated,
    only_in,
    subset_rows,
)

A, B, V6 = {"ip": "10.1.0.1"}, {"ip": "10.1.0.2"}, {"ip": "fd00:1::1"}
HTTP, DNS = {"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}
ADDRESSES: list[Json] = [
    *({"ip": text} for text in ("", "010.1.0.1", "0.0.0.0", "127.0.0.1", "169.254.0.1", "224.0.0.1", "example.com")),
    *({"ip": text} for text in ("fd00::1", "FD00:0::1", "::1", "fe80::1", "::ffff:10.1.0.1")),
    *(A | {"hostname": name} for name in ("db-0", "a.b")),
    *(A | {"nodeName": name} for name in ("n1.example", "N_1")),
    *(A | {"targetRef": {"kind": kind, "name": "x"}} for kind in ("Pod", "Node")),
]
PORTS: list[Json] = [
    *(
        [],
        [{}],
        [HTTP, DNS],
        [HTTP, HTTP],
        [HTTP, HTTP | {"port": 81}],
        [HTTP, {"port": 81}],
        [{"port": 80}, {"port": 81}],
    ),
    *([{"port": number}] for number in (-1, 65535, 65536)),
    *([HTTP | {"name": name}] for name in ("longer-than-15-characters", "A")),
    *([HTTP | {"protocol": name}] for name in ("SCTP", "tcp", "")),
    *([HTTP | {"appProtocol": name}] for name in ("kubernetes.io/h2c", "a b")),
]


def subset(addresses: list[Json], *ports: Json) -> Json:
    return {"addresses": addresses, "ports": list(ports)}


INVALID: list[Json] = [
    [{}],
    [{"ports": [HTTP]}],
    [subset([A, B], {"port": 0})],
    [subset([A], HTTP), subset([B], {"port": 0})],
    [subset([A], HTTP), subset([{"ip": "x"}], DNS)],
    [{"addresses": [A], "notReadyAddresses": [{"ip": "x"}]}],
]
MIRRORED: list[Json] = [
    [],
    [subset([A])],
    [subset([A, A], HTTP)],
    [subset([A, V6], HTTP)],
    [subset([A], {"port": 80}), subset([A], {"port": 81})],
    [subset([A], {"port": 80}), subset([A], DNS)],
    [subset([A], HTTP), subset([A], HTTP | {"port": 81})],
    [subset([A], HTTP), subset([A], DNS)],
    [subset([A], HTTP), subset([A])],
    [subset([A | {"hostname": "a"}], HTTP), subset([A | {"hostname": "b"}], DNS)],
    [subset([A], HTTP), {"notReadyAddresses": [A, B], "ports": [DNS]}],
]


def write(session: Session, method: str, subsets: Json, labels: Json = None) -> Response:
    body = {"apiVersion": "v1", "kind": "Endpoints", "metadata": {"name": "web", "labels": labels}, "subsets": subsets}
    response = session.call(method, "endpoints" if method == "POST" else "endpoints/web", body)
    # Every request for Endpoints gets this warning. One case notes it.
    return replace(response, warnings=[text for text in response.warnings if "deprecated in v1.33" not in text])


def create(subsets: Json, session: Session) -> None:
    session.answer("create", write(session, "POST", subsets), subset_rows)


def create_large(count: int, session: Session) -> None:
    addresses = [{"ip": f"10.1.{number // 250}.{number % 250 + 1}"} for number in range(count)]
    session.answer("create", write(session, "POST", [subset(addresses, HTTP)]))


def mirror(subsets: Json, labels: Json, session: Session) -> None:
    session.must("POST", "services", {"metadata": {"name": "web"}, "spec": {"ports": [HTTP]}})
    response = session.answer("create", write(session, "POST", subsets, labels), subset_rows)
    if response.ok:
        session.answer("write back", write(session, "PUT", response.body.get("subsets"), labels), subset_rows)
        note_generated(session, "mirrored")


def without_service(session: Session) -> None:
    write(session, "POST", [subset([A], HTTP)])
    note_generated(session, "mirrored")


def list_all(session: Session) -> None:
    session.answer("list", session.call("GET", "endpoints"))


def random_subsets(rng: random.Random) -> Json:
    """Returns subsets that share addresses, but no port."""
    subsets = []
    for number in range(80, 80 + rng.randint(2, 4)):
        addresses = rng.sample([A, B, V6], rng.randint(1, 3))
        ready = rng.randint(0, len(addresses))
        port = {"name": rng.choice(["", "a", "b"]), "port": number}
        subsets.append({"addresses": addresses[:ready], "notReadyAddresses": addresses[ready:], "ports": [port]})
    return subsets


def cases() -> Iterator[Case]:
    inputs = [
        *([subset([address], HTTP)] for address in ADDRESSES),
        *([subset([A], *ports)] for ports in PORTS),
        *INVALID,
    ]
    for subsets in inputs:
        yield Case(f"create {compact(subsets)}", partial(create, subsets), concurrent=True)
    for count in (1000, 1001):
        yield Case(f"create with {count} addresses", partial(create_large, count), concurrent=True)
    rng = random.Random(1)
    for subsets in [*MIRRORED, *(random_subsets(rng) for _ in range(12))]:
        yield Case(f"mirror {compact(subsets)}", partial(mirror, subsets, None), concurrent=True)
    for labels in ({"team": "a"}, {"endpointslice.kubernetes.io/skip-mirror": "true"}):
        yield Case(
            f"mirror with labels {compact(labels)}", partial(mirror, [subset([A], HTTP)], labels), concurrent=True
        )
    yield Case("mirror without a Service", without_service, concurrent=True)
    yield Case("list", list_all, concurrent=True)


def is_mirror(mismatch: Mismatch) -> bool:
    return mismatch.label in {"mirrored: slices", "mirrored: slice labels"}


def mirrors_more_of_shared_address(mismatch: Mismatch) -> bool:
    """Kubernetes regroups the subsets, which loses some ports of an address that is in several of them."""
    is_shared = any(mismatch.case.count(f'"{address["ip"]}"') > 1 for address in (A, B, V6))
    if not (is_mirror(mismatch) and is_shared):
        return False
    # Of two hostnames for one address, Kubernetes keeps the first.
    return "hostname" in mismatch.case or not only_in(mismatch.kubernetes, mismatch.fairlead)


DIFFERENCES = [
    Difference("endpoints-with-warning", is_accepted_with_warning),
    Difference("endpoints-limit", lambda found: "1001 addresses" in found.case and is_invalid(found.fairlead)),
    Difference(
        "endpoints-target",
        lambda found: (
            found.fairlead == {"code": 201, "object": ["10.1.0.1 http:80:TCP ready"]} and '"kind":"Node"' in found.case
        ),
    ),
    Difference(
        "unused-mirror", lambda found: is_mirror(found) and found.case in {"mirror []", "mirror without a Service"}
    ),
    Difference("shared-address-mirror", mirrors_more_of_shared_address),
]
