"""Updating Services and changing their type, by patch, by read-modify-write and by replacing the manifest."""

import random
from collections.abc import Iterator
from functools import partial

from cli.tests.differential.case import MERGE_PATCH, Case, Json, Session, compact
from cli.tests.differential.service_differences import UPDATES
from cli.tests.differential.services import (
    EXTERNAL_IPS,
    IPV4,
    IPV6,
    OTHER_IPV4,
    OTHER_IPV6,
    PORT,
    changes,
    masked,
    merged,
    service,
)

A, B = {"name": "a", "port": 80}, {"name": "b", "port": 81}
FIXED = {"clusterIP": IPV4, "ports": [A | {"nodePort": 30001}, B | {"nodePort": 30002}]}
STARTS: dict[str, Json] = {
    "ClusterIP": {"clusterIP": IPV4, "ports": PORT},
    "external": {"clusterIP": IPV4, "ports": PORT, "externalIPs": EXTERNAL_IPS, "externalTrafficPolicy": "Local"},
    "dual": {"clusterIP": IPV4, "clusterIPs": [IPV4, IPV6], "ipFamilyPolicy": "RequireDualStack", "ports": PORT},
    "headless": {"clusterIP": "None", "selector": {"app": "web"}, "ports": PORT},
    "selectorless": {"clusterIP": "None", "ports": PORT},
    "NodePort": FIXED | {"type": "NodePort"},
    "LoadBalancer": FIXED
    | {"type": "LoadBalancer", "loadBalancerClass": "example.com/lb", "loadBalancerSourceRanges": ["192.0.2.0/24"]},
    "local": FIXED | {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30003},
    "ExternalName": {"type": "ExternalName", "externalName": "db.example.com", "ports": PORT},
}
TYPE_CHANGES: list[Json] = [
    *({"type": name} for name in ("ClusterIP", "NodePort", "LoadBalancer")),
    {"type": "ExternalName", "externalName": "db.example.com"},
]
FAMILY_CHANGES: list[Json] = [
    *({"clusterIP": value} for value in (None, OTHER_IPV4, "None")),
    *({"clusterIPs": value} for value in (None, [IPV4], [IPV4, OTHER_IPV6], [IPV6, IPV4])),
    *({"ipFamilies": value} for value in (None, ["IPv4"], ["IPv6"], ["IPv4", "IPv6"], ["IPv6", "IPv4"])),
    *({"ipFamilyPolicy": value} for value in (None, "SingleStack", "PreferDualStack")),
    {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv6"]},
    {"ipFamilyPolicy": "SingleStack", "clusterIPs": [IPV4]},
    {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"]},
    {"ipFamilyPolicy": "RequireDualStack", "clusterIPs": [IPV4, OTHER_IPV6]},
    {"selector": None},
]
TRAFFIC_CHANGES: list[Json] = [
    *({"externalIPs": value} for value in (None, EXTERNAL_IPS)),
    *({"externalTrafficPolicy": value} for value in (None, "Cluster", "Local")),
    *({"healthCheckNodePort": value} for value in (None, 30001, 30004)),
    *({"loadBalancerClass": value} for value in (None, "example.com/other")),
    {"allocateLoadBalancerNodePorts": False},
    {"allocateLoadBalancerNodePorts": False, "ports": [A, B]},
    {"sessionAffinity": "ClientIP"},
    {"internalTrafficPolicy": "Local"},
    {"ports": [B, A]},
    {"ports": [A | {"name": "c"}]},
    {"ports": [A | {"nodePort": 30002}, B]},
    {"ports": [A | {"nodePort": 30002}, B | {"nodePort": 30001}]},
    {"ports": [A | {"nodePort": 30003}]},
    {"ports": [A, A | {"name": "c", "protocol": "UDP"}]},
    {"ports": [A | {"nodePort": 30004}, A | {"name": "c", "protocol": "UDP", "nodePort": 30004}]},
]
INGRESS: list[Json] = [
    *({"ip": text} for text in ("203.0.113.9", "x", "203.0.113.09", "2001:DB8::1", "127.0.0.1")),
    *({"hostname": text} for text in ("lb.example.com", "203.0.113.9", "LB")),
    *({"ip": "203.0.113.9", "ipMode": mode} for mode in ("Proxy", "x")),
    {"hostname": "lb.example.com", "ipMode": "VIP"},
    {},
]


def update(start: str, steps: list[tuple[str, Json]], session: Session) -> None:
    manifest = STARTS[start]
    live = session.must("POST", "services", service(manifest))
    for number, (method, fields) in enumerate(steps, 1):
        if method == "patch":
            response = session.call("PATCH", "services/web", {"spec": fields}, MERGE_PATCH)
        elif method == "edit":
            response = session.call("PUT", "services/web", live | {"spec": merged(live["spec"], fields)})
        else:
            # A manifest as users keep it, without the values that the server allocates.
            allocated = dict.fromkeys(("clusterIP", "clusterIPs", "healthCheckNodePort"))
            ports = [merged(port, {"nodePort": None}) for port in manifest["ports"]]
            response = session.call(
                "PUT", "services/web", service(merged(manifest, allocated | {"ports": ports} | fields))
            )
        view = partial(lambda before, body: changes(masked(before), masked(body["spec"])), live["spec"])
        if session.answer(f"step {number}", response, view).ok:
            live = response.body


def write_status(start: str, entry: Json, session: Session) -> None:
    def ingress(body: Json) -> Json:
        return body["status"].get("loadBalancer")

    session.must("POST", "services", service(STARTS[start]))
    patch = {"status": {"loadBalancer": {"ingress": [entry]}}}
    session.answer("status", session.call("PATCH", "services/web/status", patch, MERGE_PATCH), ingress)
    session.answer(
        "NodePort", session.call("PATCH", "services/web", {"spec": {"type": "NodePort"}}, MERGE_PATCH), ingress
    )


def inputs() -> Iterator[tuple[str, list[tuple[str, Json]]]]:
    for start in STARTS:
        yield start, [("replace", {})]
        yield from ((start, [(method, fields)]) for fields in TYPE_CHANGES for method in ("patch", "replace"))
    for start in ("ClusterIP", "dual", "headless", "selectorless"):
        yield from ((start, [("patch", fields)]) for fields in FAMILY_CHANGES)
    for start in ("external", "NodePort", "LoadBalancer", "local"):
        yield from ((start, [("edit", fields)]) for fields in TRAFFIC_CHANGES)
    yield from (("dual", [("replace", {"ipFamilyPolicy": policy})]) for policy in (None, "SingleStack"))
    generator = random.Random(2)

    def step() -> tuple[str, Json]:
        fields = generator.choice([*TYPE_CHANGES, {}]) | generator.choice(FAMILY_CHANGES + TRAFFIC_CHANGES)
        return generator.choice(["patch", "edit", "replace"]), fields

    yield from ((generator.choice(list(STARTS)), [step(), step()]) for _ in range(100))


def cases() -> Iterator[Case]:
    for start, steps in inputs():
        name = "; ".join(f"{method} {compact(fields)}" for method, fields in steps)
        yield Case(f"{start}: {name}", partial(update, start, steps))
    for start, entry in (*(("local", entry) for entry in INGRESS), ("ClusterIP", INGRESS[0])):
        yield Case(f"{start}: status {compact(entry)}", partial(write_status, start, entry))


DIFFERENCES = UPDATES
