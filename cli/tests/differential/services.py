"""Inputs and views that the cases about Services share."""

import ipaddress

from cli.tests.differential.case import Json

# Both servers allocate automatically only above these, so a recording can show which requested values are kept.
IPV4, OTHER_IPV4, IPV6, OTHER_IPV6 = "10.96.0.50", "10.96.0.51", "fd00:96::50", "fd00:96::51"
LAST_FIXED_NODE_PORT = 30020
PORT = [{"port": 80}]
EXTERNAL_IPS = ["198.51.100.7"]


def service(spec: Json, **metadata: Json) -> Json:
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", **metadata}, "spec": spec}


def merged(base: Json, changes: Json) -> Json:
    """Replaces top-level fields. None removes a field."""
    return {key: value for key, value in (base | changes).items() if value is not None}


def masked(spec: Json) -> Json:
    """Replaces the addresses and ports that the server chose at random with placeholders."""
    numbers: dict[int, str] = {}

    def node_port(number: int) -> Json:
        return numbers.setdefault(number, f"auto{len(numbers) + 1}") if number > LAST_FIXED_NODE_PORT else number

    def address(text: str) -> str:
        if text in ("", "None") or str(ipaddress.ip_address(text)) in (IPV4, OTHER_IPV4, IPV6, OTHER_IPV6):
            return text
        return f"auto-v{ipaddress.ip_address(text).version}"

    spec = dict(spec)
    if "ports" in spec:
        spec["ports"] = [
            port | {"nodePort": node_port(port["nodePort"])} if "nodePort" in port else port for port in spec["ports"]
        ]
    if "healthCheckNodePort" in spec:
        spec["healthCheckNodePort"] = node_port(spec["healthCheckNodePort"])
    if "clusterIP" in spec:
        spec["clusterIP"] = address(spec["clusterIP"])
    if "clusterIPs" in spec:
        spec["clusterIPs"] = [address(text) for text in spec["clusterIPs"]]
    return spec


def changes(before: Json, after: Json) -> Json:
    """Returns the top-level fields that differ, with None for a removed one."""
    return {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}
