"""What a case is, and the session through which it talks to an API server and notes the answers."""

import http.client
import json
import re
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

Json = Any
MERGE_PATCH = "application/merge-patch+json"
STRATEGIC_PATCH = "application/strategic-merge-patch+json"
JSON_PATCH = "application/json-patch+json"
# How long the output of Kubernetes' controllers must stay the same to count as final.
QUIET_SECONDS = 4.0


@dataclass(frozen=True)
class Server:
    url: str
    is_kubernetes: bool = False
    token: str = ""
    ca_file: str = ""


@dataclass(frozen=True)
class Response:
    code: int
    body: Json
    warnings: list[str]

    @property
    def ok(self) -> bool:
        return self.code < http.HTTPStatus.MULTIPLE_CHOICES


class Session:
    """One run of one case, in a namespace of its own."""

    def __init__(self, server: Server, namespace: str) -> None:
        self.server, self.namespace = server, namespace
        self.answers: dict[str, Json] = {}
        address = urlsplit(server.url).netloc
        self.connection = (
            http.client.HTTPSConnection(address, timeout=120, context=ssl.create_default_context(cafile=server.ca_file))
            if server.ca_file
            else http.client.HTTPConnection(address, timeout=120)
        )

    def path(self, resource: str) -> str:
        """Expands "services/web?dryRun=All" to a path in the namespace. A path that starts with "/" is kept."""
        if resource.startswith("/"):
            return resource
        group = "/apis/discovery.k8s.io/v1" if resource.startswith("endpointslices") else "/api/v1"
        return f"{group}/namespaces/{self.namespace}/{resource}"

    def call(self, method: str, resource: str, body: Json = None, content_type: str = "application/json") -> Response:
        headers = {"Content-Type": content_type, "Accept": "application/json", "User-Agent": "differential"}
        if self.server.token:
            headers["Authorization"] = f"Bearer {self.server.token}"
        self.connection.request(
            method, self.path(resource), None if body is None else json.dumps(body).encode(), headers
        )
        response = self.connection.getresponse()
        text = response.read().decode()
        warnings = [
            value.partition(" - ")[2][1:-1].replace('\\"', '"') for value in response.headers.get_all("Warning", [])
        ]
        try:
            return Response(response.status, json.loads(text), warnings)
        except json.JSONDecodeError:
            return Response(response.status, {"message": text}, warnings)

    def must(self, method: str, resource: str, body: Json = None, content_type: str = "application/json") -> Json:
        """Makes a request that only prepares the case, and returns the body of the response."""
        response = self.call(method, resource, body, content_type)
        if not response.ok:
            raise RuntimeError(f"{method} {resource}: {response.code} {response.body.get('message')}")
        return response.body

    def note(self, label: str, value: Json) -> None:
        """Notes a value that both servers must agree on. The namespace's name in it becomes "NAMESPACE"."""
        if label in self.answers:
            raise ValueError(f"the label {label} is used twice")
        self.answers[label] = json.loads(json.dumps(value, sort_keys=True).replace(self.namespace, "NAMESPACE"))

    def answer(self, label: str, response: Response, view: Callable[[Json], Json] | None = None) -> Response:
        """Notes the code, and either the reason and the fields at fault or `view(body)` and the warnings' subjects."""
        value: dict[str, Json] = {"code": response.code}
        if response.ok:
            if view:
                value["object"] = view(response.body)
            if response.warnings:
                value["warnings"] = sorted({re.split(r":? ", warning)[0] for warning in response.warnings})
        else:
            value["reason"] = response.body.get("reason", "")
            if causes := (response.body.get("details") or {}).get("causes"):
                value["fields"] = sorted({cause.get("field", "") for cause in causes})
        self.note(label, value)
        return response

    def settle(self, label: str, read: Callable[[], Json]) -> None:
        """Notes `read()` once Kubernetes' controllers are done. Fairlead derives objects in the write itself."""
        value, since = read(), time.monotonic()
        while self.server.is_kubernetes and time.monotonic() - since < QUIET_SECONDS:
            time.sleep(QUIET_SECONDS / 4)
            if (latest := read()) != value:
                value, since = latest, time.monotonic()
        self.note(label, value)


@dataclass(frozen=True)
class Case:
    # Unique in its module. It should show the input, because the recording has only the name and the answers.
    name: str
    run: Callable[[Session], None]
    # Whether it may run alongside others, which rules out fixed ClusterIPs and NodePorts.
    concurrent: bool = False


@dataclass(frozen=True)
class Mismatch:
    case: str
    label: str
    kubernetes: Json
    fairlead: Json


@dataclass(frozen=True)
class Difference:
    """A deliberate difference. docs/reference/differences.md must mention its name, and some case must show it."""

    name: str
    explains: Callable[[Mismatch], bool]


def compact(value: Json) -> str:
    return json.dumps(value, separators=(",", ":"), sort_keys=True)
