"""The deliberate differences in the cases about Services and metadata. docs/reference/differences.md describes each."""

import re
from collections.abc import Callable
from http import HTTPStatus

from cli.tests.differential.case import Difference, Json, Mismatch

NEWER_WARNINGS = ("spec.externalIPs", "spec.trafficDistribution")
ADDRESS_FIELDS = re.compile(r"spec\.(clusterIPs?|ipFamilyPolicy)(\[\d\])?")
# The fields that Kubernetes names when it refuses input that Fairlead accepts with a warning.
TOLERATED = {
    "metadata.annotations[service.beta.kubernetes.io/load-balancer-source-ranges]",
    "metadata.annotations[service.kubernetes.io/topology-mode]",
    "metadata.deletionGracePeriodSeconds",
    "metadata.deletionTimestamp",
    "metadata.finalizers",
    "metadata.finalizers[0]",
    "metadata.generateName",
    "metadata.generation",
    "metadata.ownerReferences",
    "metadata.ownerReferences.apiVersion",
    "spec.clusterIPs",
    "spec.ipFamilyPolicy",
    "spec.loadBalancerSourceRanges[0]",
    "spec.ports[1].nodePort",
    "status.loadBalancer.ingress",
}


def fields(answer: Json) -> set[str]:
    """Returns the fields at fault. Kubernetes capitalizes one of them by mistake."""
    return {field.replace("spec.LoadBalancer", "spec.loadBalancer") for field in answer.get("fields", [])}


def accepted(*answers: Json) -> bool:
    return all("reason" not in answer for answer in answers)


def invalid(*answers: Json) -> bool:
    return all(answer["code"] == HTTPStatus.UNPROCESSABLE_ENTITY for answer in answers)


def warnings(answer: Json, ignored: str = "") -> list[str]:
    subjects = answer.get("warnings", [])
    return [subject for subject in subjects if subject not in NEWER_WARNINGS and not re.fullmatch(ignored, subject)]


def same_except(kubernetes: Json, fairlead: Json, normalize: Callable[[Json], Json], ignored: str = "") -> bool:
    """Returns whether both accepted the input with the same normalized object and the same warnings."""
    return (
        accepted(kubernetes, fairlead)
        and kubernetes["code"] == fairlead["code"]
        and normalize(kubernetes.get("object", {})) == normalize(fairlead.get("object", {}))
        and warnings(kubernetes) == warnings(fairlead, ignored)
    )


def without(*names: str) -> Callable[[Json], Json]:
    return lambda value: {name: item for name, item in value.items() if name not in names}


def without_node_ports(spec: Json) -> Json:
    return spec | {"ports": [without("nodePort")(port) for port in spec.get("ports", [])]}


def tolerated(_: str, kubernetes: Json, fairlead: Json) -> bool:
    return (
        invalid(kubernetes) and bool(fields(kubernetes)) and fields(kubernetes) <= TOLERATED & set(warnings(fairlead))
    )


def newer_warnings(_: str, kubernetes: Json, fairlead: Json) -> bool:
    lacks_none = set(kubernetes.get("warnings", [])) <= set(fairlead.get("warnings", []))
    return lacks_none and same_except(kubernetes, fairlead, without())


def ignored_annotation(case: str, kubernetes: Json, fairlead: Json) -> bool:
    subject = r"metadata\.annotations\[.*/load-balancer-source-ranges\]"
    return case.startswith("create LoadBalancer") and same_except(kubernetes, fairlead, without(), subject)


def client_errors(_: str, kubernetes: Json, fairlead: Json) -> bool:
    is_bad_input = invalid(fairlead) or fairlead["code"] == HTTPStatus.BAD_REQUEST
    return bool(kubernetes["code"] == HTTPStatus.INTERNAL_SERVER_ERROR and is_bad_input)


def field_paths(_: str, kubernetes: Json, fairlead: Json) -> bool:
    def entries(answer: Json) -> set[str]:
        ports = {re.sub(r"^(spec\.ports\[\d\])\.(targetPort|nodePort|port)$", r"\1", field) for field in fields(answer)}
        lists = {re.sub(r"^(metadata\.(finalizers|ownerReferences))\[\d\]", r"\1", field) for field in ports}
        return {field.replace("generateName", "name") for field in lists}

    return invalid(kubernetes, fairlead) and entries(kubernetes) == entries(fairlead)


def address_errors(_: str, kubernetes: Json, fairlead: Json) -> bool:
    def only_addresses(names: set[str]) -> bool:
        return all(ADDRESS_FIELDS.fullmatch(name) for name in names)

    theirs, ours = fields(kubernetes), fields(fairlead)
    return invalid(kubernetes, fairlead) and (only_addresses(theirs) or only_addresses(theirs ^ ours))


def name_first(case: str, kubernetes: Json, fairlead: Json) -> bool:
    return case.startswith("twice") and not accepted(kubernetes) and fairlead.get("reason") == "AlreadyExists"


def dry_run_addresses(case: str, kubernetes: Json, fairlead: Json) -> bool:
    return case.endswith(": dry run") and accepted(kubernetes) and fields(fairlead) == {"spec.clusterIPs"}


def shared_node_port(case: str, kubernetes: Json, fairlead: Json) -> bool:
    ports = fairlead.get("object", {}).get("ports") or []
    is_shared = len(ports) == 2 and len({(port["port"], port.get("nodePort")) for port in ports}) == 1
    if not (is_shared and ": step " in case):
        return False
    return same_except(kubernetes, fairlead, lambda spec: without_node_ports(without("healthCheckNodePort")(spec)))


def external_name_fields(case: str, kubernetes: Json, fairlead: Json) -> bool:
    def normalize(spec: Json) -> Json:
        if spec.get("clusterIP") == "None":
            spec = spec | {"clusterIP": None, "clusterIPs": None}
        return without("ports")(spec) if '"nodePort"' in case else spec

    return "ExternalName" in case and same_except(kubernetes, fairlead, normalize, r"spec\.ports\[\d\]\.nodePort")


def service_generation(case: str, kubernetes: Json, fairlead: Json) -> bool:
    return case.startswith("generation") and same_except(kubernetes, fairlead, without("generation"))


def null_values(case: str, kubernetes: Json, fairlead: Json) -> bool:
    return '{"a":null}' in case and same_except(kubernetes, fairlead, without("labels", "annotations"))


def empty_selector(case: str, kubernetes: Json, fairlead: Json) -> bool:
    return '{"selector":{}}' in case and same_except(kubernetes, fairlead, without("selector"))


def headless_families(case: str, kubernetes: Json, fairlead: Json) -> bool:
    if " headless " not in case or not accepted(fairlead):
        return False
    if invalid(kubernetes):
        return all(field.startswith("spec.ipFamil") for field in fields(kubernetes))
    return "PreferDualStack" in case and same_except(kubernetes, fairlead, without("ipFamilies"))


def difference(name: str, rule: Callable[[str, Json, Json], bool]) -> Difference:
    def explains(mismatch: Mismatch) -> bool:
        answers = mismatch.kubernetes, mismatch.fairlead
        return all(isinstance(answer, dict) for answer in answers) and rule(
            f"{mismatch.case}: {mismatch.label}", *answers
        )

    return Difference(name, explains)


COMMON = [
    difference("accepted-with-warning", tolerated),
    difference("client-errors", client_errors),
    difference("field-paths", field_paths),
]
SPEC = [
    *COMMON,
    difference("newer-warnings", newer_warnings),
    difference("address-errors", address_errors),
    difference("external-name-fields", external_name_fields),
]
CREATION = [
    *SPEC,
    difference("name-first", name_first),
    difference("dry-run-addresses", dry_run_addresses),
    difference("empty-selector", empty_selector),
]
UPDATES = [*SPEC, difference("shared-node-port", shared_node_port)]
METADATA = [
    *COMMON,
    difference("source-ranges-annotation", ignored_annotation),
    difference("service-generation", service_generation),
    difference("null-values", null_values),
]
SINGLE_STACK = [
    difference("accepted-with-warning", tolerated),
    difference("address-errors", address_errors),
    difference("headless-families", headless_families),
]
