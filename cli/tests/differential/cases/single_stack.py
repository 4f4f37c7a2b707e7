"""Creating and updating Services that name IP families, in a cluster that has only IPv4."""

from collections.abc import Iterator
from functools import partial

from cli.tests.differential.case import MERGE_PATCH, Case, Json, Session, compact
from cli.tests.differential.service_differences import SINGLE_STACK
from cli.tests.differential.services import IPV4, IPV6, PORT, changes, masked, merged, service

SERVICE_CIDRS = "10.96.0.0/12"
TYPES: dict[str, Json] = {
    "ClusterIP": {"ports": PORT},
    "headless": {"clusterIP": "None", "selector": {"app": "web"}, "ports": PORT},
    "selectorless": {"clusterIP": "None", "ports": PORT},
}
POLICIES = [None, "SingleStack", "PreferDualStack", "RequireDualStack"]
FAMILIES = [None, ["IPv4"], ["IPv6"], ["IPv4", "IPv6"], ["IPv6", "IPv4"]]
ADDRESSES = [[IPV4], [IPV6], [IPV4, IPV6]]


def create(spec: Json, session: Session) -> None:
    response = session.call("POST", "services", service(spec))
    session.answer("create", response, lambda body: changes(spec, masked(body["spec"])))


def update(spec: Json, fields: Json, session: Session) -> None:
    before = masked(session.must("POST", "services", service(spec))["spec"])
    response = session.call("PATCH", "services/web", {"spec": fields}, MERGE_PATCH)
    session.answer("update", response, lambda body: changes(before, masked(body["spec"])))


def cases() -> Iterator[Case]:
    for policy in POLICIES:
        for kind, spec in TYPES.items():
            for families in FAMILIES:
                fields = merged({}, {"ipFamilyPolicy": policy, "ipFamilies": families})
                yield Case(f"create {kind} {compact(fields)}", partial(create, spec | fields))
                yield Case(f"update {kind} {compact(fields)}", partial(update, spec, fields))
        for addresses in ADDRESSES:
            fields = merged({}, {"ipFamilyPolicy": policy, "clusterIP": addresses[0], "clusterIPs": addresses})
            yield Case(f"create ClusterIP {compact(fields)}", partial(create, TYPES["ClusterIP"] | fields))


DIFFERENCES = SINGLE_STACK
