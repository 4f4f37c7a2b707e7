"""Writes, lists and watches every kind in API discovery with the official Python client.

The client's models are generated from Kubernetes' schema, and reject a response that lacks a required field. The server
must have a node, a1, with one workload. PYTHONPATH must be the repository's root.

Usage: every_kind.py KUBECONFIG
"""

import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any

from kubernetes import client, config, watch
from kubernetes.client.exceptions import ApiException

from cli.tests.differential import records

NAMESPACE = "default"
NAME = "sample"
TIMEOUT_SECONDS = 60
MERGE = "application/merge-patch+json"
API = config.new_client_from_config(config_file=sys.argv[1])

# Valid objects that leave out required fields wherever Kubernetes accepts that, so that the server has to add them.
# Their quantities are numbers, which the client accepts only as strings.
CONTAINER = {
    "name": "web",
    "image": "web:1",
    "resources": {"limits": {"cpu": 1}, "requests": {"cpu": 0.5}},
    "readinessProbe": {"httpGet": {"port": 80, "httpHeaders": [{"name": "a"}]}},
}
POD_SPEC = {"containers": [CONTAINER], "securityContext": {"sysctls": [{"name": "kernel.shm_rmid_forced"}]}}
TEMPLATE = {"metadata": {"labels": records.LABELS}, "spec": POD_SPEC}
SAMPLES = {name: kind.fields for name, kind in records.KINDS.items()} | {
    "AddressPool": {"spec": {"addresses": ["192.0.2.200-192.0.2.210"]}},
    "Deployment": {"spec": {"selector": {"matchLabels": records.LABELS}, "template": TEMPLATE}},
    "EndpointSlice": {"addressType": "IPv4"},
    "Endpoints": {"subsets": [{"addresses": [{"ip": "10.1.0.1"}], "ports": [{"port": 80}]}]},
    "Event": {"reason": "Tried", "series": {"count": 2}},
    "Namespace": {},
    "Node": {"status": {"nodeInfo": {"architecture": "amd64"}, "daemonEndpoints": {"kubeletEndpoint": {}}}},
    "Pod": {"spec": POD_SPEC, "status": {"containerStatuses": [{"name": "web"}]}},
    "SelfSubjectAccessReview": {"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}},
    "SelfSubjectReview": {},
    "SelfSubjectRulesReview": {"spec": {"namespace": NAMESPACE}},
    "Service": {"spec": {"type": "LoadBalancer", "selector": records.LABELS, "ports": [{"port": 80}]}},
}
# The kinds that change without being written, when a sample is created or deleted.
FOLLOWERS = {"IPAddress", "ReplicaSet"}


@dataclass(frozen=True)
class Resource:
    group: str
    version: str
    description: client.V1APIResource
    subresources: list[str]

    def __str__(self) -> str:
        return f"{self.description.name}.{self.group}"

    @property
    def kind(self) -> str:
        return self.description.kind

    @property
    def name(self) -> str:
        """The name of the sample. It differs by resource, because some resources share their objects."""
        return f"{NAME}-{self.description.name}-{self.group.split('.')[0] or 'core'}"

    def can(self, verb: str) -> bool:
        return verb in self.description.verbs

    def method(self, verb: str, subresource: str = "") -> Callable[..., Any]:
        """Returns the client's typed method. It applies to NAMESPACE, except that `list` applies to all namespaces."""
        if self.group == "fairlead.io":
            name = f"{'get' if verb == 'read' else verb}_cluster_custom_object"
            function = getattr(client.CustomObjectsApi(API), name)
            return wraps(function)(partial(function, self.group, self.version, self.description.name))
        words = (self.group or "core").removesuffix(".k8s.io").split(".")
        api = getattr(client, "".join(word.capitalize() for word in (*words, self.version, "api")))(API)
        methods = {name.replace("_", ""): name for name in dir(api)}
        noun = self.kind.lower() + subresource
        if not self.description.namespaced:
            return getattr(api, methods[verb + noun])
        if verb == "list":
            return getattr(api, methods[f"list{noun}forallnamespaces"])
        return partial(getattr(api, methods[f"{verb}namespaced{noun}"]), namespace=NAMESPACE)

    def list(self) -> Any:
        return API.sanitize_for_serialization(self.method("list")())

    def watch(self, seconds: int, **options: str) -> Any:
        for event in watch.Watch().stream(self.method("list"), timeout_seconds=seconds, **options):
            assert self.group == "fairlead.io" or not isinstance(event["object"], dict), f"{self} was not decoded"
            yield event["type"], event["raw_object"]["metadata"]["name"]


def discover() -> list[Resource]:
    lists = [("", "v1", client.CoreV1Api(API).get_api_resources())]
    for group in client.ApisApi(API).get_api_versions().groups:
        for version in (entry.version for entry in group.versions):
            lists.append((group.name, version, client.CustomObjectsApi(API).get_api_resources(group.name, version)))
    resources = []
    for group, version, listed in lists:
        paths = [entry.name.partition("/") for entry in listed.resources]
        for entry in (entry for entry in listed.resources if "/" not in entry.name):
            subresources = [part for plural, _, part in paths if plural == entry.name and part]
            resources.append(Resource(group, version, entry, subresources))
    return resources


def wait_for(description: str, attempt: Callable[[], Any]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not attempt():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)


def stores_records() -> bool:
    """A new cluster stores record kinds only once it has raised its machine version."""
    try:
        client.CoreV1Api(API).create_namespaced_config_map(NAMESPACE, {"metadata": {"name": NAME}}, dry_run="All")
    except ApiException:
        return False
    return True


def create(resource: Resource) -> None:
    fields = SAMPLES[resource.kind]
    api_version = f"{resource.group}/{resource.version}".lstrip("/")
    body = {"apiVersion": api_version, "kind": resource.kind, "metadata": {"name": resource.name}} | fields
    if not resource.can("patch"):
        resource.method("create")(body=body)
        return
    # Server-side apply, because the client would reject the sample itself as the body of a create.
    resource.method("patch")(
        name=resource.name, body=body, field_manager="test", _content_type="application/apply-patch+yaml"
    )
    if "status" in fields:
        resource.method("patch", "status")(name=resource.name, body={"status": fields["status"]}, _content_type=MERGE)


def read(resource: Resource) -> None:
    """Checks the list, one object and its subresources, and a watch from the current state."""
    names = {item["metadata"]["name"] for item in resource.list()["items"]}
    if resource.can("create"):
        assert resource.name in names, f"{resource} has only {names}"
        for subresource in ("", *resource.subresources):
            resource.method("read", subresource)(name=resource.name)
    assert names or resource.kind not in FOLLOWERS, f"{resource} is empty"
    for _, name in resource.watch(TIMEOUT_SECONDS if names else 1):
        if names == {name}:
            return
        names.discard(name)
    assert not names, f"the watch of {resource} lacks {names}"


def change_and_delete(resource: Resource) -> None:
    labels = {"metadata": {"labels": {"changed": "true"}}}
    resource.method("patch")(name=resource.name, body=labels, _content_type=MERGE)
    resource.method("delete")(name=resource.name)


def replay(resource: Resource, revision: str) -> None:
    """Checks that a watch from before the samples shows one being added, changed and deleted."""
    types = set()
    for event_type, name in resource.watch(TIMEOUT_SECONDS, resource_version=revision):
        if name == resource.name or resource.kind in FOLLOWERS:
            types.add(event_type)
        if "DELETED" in types:
            break
    assert types >= {"ADDED", "DELETED"} | ({"MODIFIED"} if resource.can("patch") else set()), (
        f"the watch of {resource} has {types}"
    )


def main() -> None:
    wait_for("record kinds", stores_records)
    wait_for("the workload's pod", lambda: client.CoreV1Api(API).list_namespaced_pod(NAMESPACE).items)
    resources = discover()
    listed = [resource for resource in resources if resource.can("list")]
    written = [resource for resource in listed if resource.can("create")]
    assert {resource.kind for resource in resources if resource.can("create")} == set(SAMPLES)
    revision = listed[0].list()["metadata"]["resourceVersion"]
    for resource in resources:
        if resource.can("create"):
            create(resource)
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(read, listed))
        # In reverse, because a pool cannot be deleted while a Service uses it.
        for resource in sorted(written, key=lambda resource: resource.kind, reverse=True):
            change_and_delete(resource)
        changed = written + [resource for resource in listed if resource.kind in FOLLOWERS]
        list(pool.map(partial(replay, revision=revision), changed))


if __name__ == "__main__":
    main()
