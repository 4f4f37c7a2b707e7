"""Reduces Endpoints and EndpointSlices to what their consumers read, whatever the names, order and grouping."""

from cli.tests.differential.case import Json, Mismatch, Session, compact

SERVICE_LABEL = "kubernetes.io/service-name"


def is_accepted_with_warning(mismatch: Mismatch) -> bool:
    return is_invalid(mismatch.kubernetes) and isinstance(mismatch.fairlead, dict) and "warnings" in mismatch.fairlead


def is_invalid(answer: Json) -> bool:
    return isinstance(answer, dict) and answer.get("reason") == "Invalid"


def only_in(rows: list[str] | None, others: list[str] | None) -> set[str]:
    return set(rows or []) - set(others or [])


def port_text(port: Json) -> str:
    return ":".join(str(port[field]) for field in ("name", "port", "protocol", "appProtocol") if port.get(field))


def describe(address: str, entry: Json, *details: str) -> str:
    target = entry.get("targetRef", {})
    fields = [f"{field}={entry[field]}" for field in ("hostname", "nodeName", "zone") if field in entry]
    return " ".join([address, *details, *fields, *([f"{target['kind']}/{target['name']}"] if target else [])])


def subset_rows(endpoints: Json) -> list[str]:
    """Returns one row for each address and port of v1 Endpoints."""
    return sorted(
        {
            describe(address["ip"], address, port_text(port) or "no-port", state)
            for subset in endpoints.get("subsets", [])
            for field, state in (("addresses", "ready"), ("notReadyAddresses", "not-ready"))
            for address in subset.get(field, [])
            for port in subset.get("ports") or [{}]
        }
    )


def slice_rows(slices: list[Json]) -> list[str]:
    """Returns one row for each endpoint and port, and one for each address type that has a slice."""
    rows = {item["addressType"] for item in slices}
    for item in slices:
        for endpoint in item.get("endpoints") or []:
            # Kubernetes' mirroring controller sets only `ready`.
            conditions = {"serving": endpoint["conditions"]["ready"]} | endpoint["conditions"]
            details = [name for name, value in sorted(conditions.items()) if value]
            details += [
                f"{kind}={hint['name']}" for kind, hints in sorted(endpoint.get("hints", {}).items()) for hint in hints
            ]
            for port in item.get("ports") or [{}]:
                rows.add(describe(endpoint["addresses"][0], endpoint, port_text(port) or "no-port", *details))
    return sorted(rows)


def generated(session: Session) -> Json:
    """Returns the v1 Endpoints and the slices of the Service "web"."""
    endpoints = session.call("GET", "endpoints/web")
    slices = session.must("GET", f"endpointslices?labelSelector={SERVICE_LABEL}%3Dweb")["items"]
    return {
        "endpoints": subset_rows(endpoints.body) if endpoints.ok else None,
        "slices": slice_rows(slices),
        "slice labels": sorted({compact(item["metadata"]["labels"]) for item in slices}),
    }


def note_generated(session: Session, step: str) -> None:
    """Notes each part of `generated` as an answer of its own, so that a known difference in one hides no other."""
    session.settle(step, lambda: generated(session))
    for part, value in session.answers.pop(step).items():
        session.note(f"{step}: {part}", value)
