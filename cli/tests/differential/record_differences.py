"""The deliberate differences in the cases about the record kinds. docs/reference/differences.md describes each."""

from cli.tests.differential.case import Difference, Json
from cli.tests.differential.service_differences import accepted, difference, fields, invalid

# The fields of a response that may differ, by the name of the difference and the kinds that show it.
VARYING: dict[str, tuple[tuple[str, ...], tuple[str, ...]]] = {
    "quota-status": (("ResourceQuota",), ("status", "spec.hard.pods")),
    "claim-bound": (("PersistentVolumeClaim",), ("status.phase", "metadata.finalizers")),
    "record-generation": (
        ("HorizontalPodAutoscaler", "PersistentVolumeClaim", "ResourceQuota"),
        ("metadata.generation",),
    ),
}
LENIENT = ('.image":null', '"rollingUpdate":{}', '"2030-01-31T12:00:00Z"')


def only_varying(case: str, kubernetes: Json, fairlead: Json) -> set[str] | None:
    """Returns the names that explain how two accepted answers differ, or None if these do not explain all of it."""
    if not accepted(kubernetes, fairlead) or kubernetes["code"] != fairlead["code"] or "warnings" in kubernetes:
        return None
    if fairlead.get("warnings", ["Fairlead"]) != ["Fairlead"]:
        return None
    names = {"record-warnings"} if "warnings" in fairlead else set()
    theirs, ours = kubernetes.get("object", {}), fairlead.get("object", {})
    for path in theirs | ours:
        if path in theirs and path in ours and theirs[path] == ours[path]:
            continue
        found = {name for name, (kinds, paths) in VARYING.items() if case.startswith(kinds) and path.startswith(paths)}
        if not found:
            return None
        names |= found
    return names


def varying(name: str) -> Difference:
    return difference(name, lambda *arguments: name in (only_varying(*arguments) or ()))


def claim_resized(case: str, kubernetes: Json, fairlead: Json) -> bool:
    return (
        case.startswith('PersistentVolumeClaim update {"spec.resources') and invalid(kubernetes) and accepted(fairlead)
    )


def leniency(case: str, kubernetes: Json, fairlead: Json) -> bool:
    return any(text in case for text in LENIENT) and not accepted(kubernetes) and accepted(fairlead)


def field_paths(case: str, kubernetes: Json, fairlead: Json) -> bool:
    if not invalid(kubernetes, fairlead):
        return False
    if case.startswith("StatefulSet update"):
        return fields(kubernetes) == {"spec"}
    if '{"spec.selector":null}' in case:
        return fields(fairlead) == {"spec.selector"}
    return (fields(kubernetes), fields(fairlead)) == ({"data[a b]"}, {"data[a…]"})


RECORDS = [
    *map(varying, [*VARYING, "record-warnings"]),
    difference("claim-bound", claim_resized),
    difference("record-leniency", leniency),
    difference("record-field-paths", field_paths),
]
