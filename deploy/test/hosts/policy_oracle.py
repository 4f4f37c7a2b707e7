"""Asks network-config-analyzer, an independent implementation of NetworkPolicy, which connections are allowed."""

import ipaddress
import json
import re

from deploy.harness.namespaces import WORK
from deploy.harness.system import Failure, run
from deploy.test.hosts.traffic import PROTOCOLS

_ROW = re.compile(r"^(\S+) => (\S+) : (.*)$", re.MULTILINE)
_CONNECTIONS = re.compile(r"\{(?:protocols:(?P<protocols>[^}]*?))?,?(?:dst_ports:(?P<ports>[\d,-]+))?\}")


class Oracle:
    def __init__(self, cluster, policies):
        objects = [*cluster.namespaces, *map(_pod_manifest, cluster.pods.values()), *policies]
        file = WORK / "oracle.yaml"
        file.write_text("\n---\n".join(json.dumps(item, indent=1) for item in objects))
        output = run("nca", "--connectivity", "--resource_list", file, "--output_format", "txt_no_fw_rules").stdout
        self._rows = [(_parse_end(source), _parse_end(target), text) for source, target, text in _ROW.findall(output)]

    def allows(self, attempt):
        return any(
            _covers(source, attempt.source) and _covers(target, attempt.destination) and _permits(text, attempt)
            for source, target, text in self._rows
        )


def _pod_manifest(pod):
    ports = [{"name": protocol.lower(), "protocol": protocol, "containerPort": pod.port} for protocol in PROTOCOLS]
    ports = ports if pod.has_named_ports else []
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": pod.namespace, "name": pod.name, "labels": {"app": pod.name}},
        "spec": {"containers": [{"name": "main", "image": "none", "ports": ports}]},
    }


def _parse_end(text):
    """Returns the name of a pod, or the ends of a range of addresses."""
    if text.endswith("[Pod]"):
        return text.removesuffix("[Pod]").split("/")[1]
    return [ipaddress.ip_address(part) for part in text.split("-")]


def _covers(end, name):
    if isinstance(end, str) or name.isalpha():
        return end == name
    address = ipaddress.ip_address(name)
    return address.version == end[0].version and end[0] <= address <= end[-1]


def _permits(text, attempt):
    if text == "All connections":
        return True
    if _CONNECTIONS.sub("", text).strip(", "):
        raise Failure(f"the oracle has answered in an unknown form: {text}")
    for match in _CONNECTIONS.finditer(text):
        protocols = match["protocols"] or "all but"
        has_protocol = (attempt.flow.protocol in protocols) != protocols.startswith("all but")
        ranges = [part.split("-") for part in (match["ports"] or "0-65535").split(",")]
        if has_protocol and any(int(ends[0]) <= attempt.port <= int(ends[-1]) for ends in ranges):
            return True
    return False
