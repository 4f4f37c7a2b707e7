"""The Services that every DNS server holds, as manifests and as a zone file, and the queries for them."""

import json
import random
from dataclasses import dataclass
from ipaddress import IPv4Address

ZONE = "cluster.local"
ENDPOINTS = 500
HEADLESS = f"headless.default.svc.{ZONE}."
SRV_NAME = f"_http._tcp.{HEADLESS}"
PORT = 8080
OUTSIDE_ZONE, OUTSIDE_ADDRESS = "corp.example", "192.0.2.80"
# Fewer than either cache holds, and far more.
CACHED_NAMES, UNCACHED_NAMES = 1_000, 200_000


@dataclass(frozen=True)
class Queries:
    """What a client asks, and the data of the records that answer each name."""

    record_type: str
    answers: dict[str, set[str]]
    tcp: bool = False
    # The answer does not fit in a datagram, so the TC flag and any subset of the records are correct.
    truncated: bool = False


def cluster_ips(services: int) -> dict[str, str]:
    """Returns the ClusterIP of each Service by name. Names have one length, so all responses have one size."""
    return {f"app-{index:05}": str(IPv4Address("10.97.0.1") + index) for index in range(services)}


def pod_ips() -> list[str]:
    return [f"10.244.{100 + index // 100}.{100 + index % 100}" for index in range(ENDPOINTS)]


def address_queries(services: int) -> Queries:
    answers = [(f"{name}.default.svc.{ZONE}.", {ip}) for name, ip in cluster_ips(services).items()]
    # In sorted order, consecutive look-ups would find their path through a tree in the CPU's cache.
    random.Random(0).shuffle(answers)
    return Queries("A", dict(answers))


def outside_queries(count: int) -> Queries:
    return Queries("A", {f"host-{count}-{index:06}.{OUTSIDE_ZONE}.": {OUTSIDE_ADDRESS} for index in range(count)})


def outside_zone_file() -> str:
    header = f"$ORIGIN {OUTSIDE_ZONE}.\n$TTL 3600\n@ SOA ns hostmaster 1 7200 1800 86400 60\n@ NS ns\n"
    return f"{header}* A {OUTSIDE_ADDRESS}\n"


def srv_queries(tcp: bool) -> Queries:
    records = {f"0 1 {PORT} {ip.replace('.', '-')}.{HEADLESS}" for ip in pod_ips()}
    return Queries("SRV", {SRV_NAME: records}, tcp=tcp, truncated=not tcp)


def manifests(services: int) -> list[str]:
    """Returns one JSON document for each object."""

    def document(kind: str, metadata: dict[str, object], **fields: object) -> str:
        return json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields})

    def service(name: str, ip: str) -> str:
        spec = {"clusterIP": ip, "selector": {"app": name}, "ports": [{"name": "http", "port": PORT}]}
        return document("Service", {"name": name}, spec=spec)

    def pod(index: int, ip: str) -> str:
        metadata: dict[str, object] = {"name": f"pod-{index}", "labels": {"app": "headless"}}
        status = {"phase": "Running", "podIP": ip, "conditions": [{"type": "Ready", "status": "True"}]}
        return document("Pod", metadata, spec={"containers": [{"name": "app", "image": "none"}]}, status=status)

    pods = [pod(index, ip) for index, ip in enumerate(pod_ips())]
    return [*pods, service("headless", "None"), *(service(name, ip) for name, ip in cluster_ips(services).items())]


def zone_file(services: int) -> str:
    """Returns the address records of the ClusterIP Services in master file format."""
    header = f"$ORIGIN {ZONE}.\n$TTL 5\n@ SOA ns.dns hostmaster 1 7200 1800 86400 5\n@ NS ns.dns\nns.dns A 192.0.2.1\n"
    return header + "".join(f"{name}.default.svc A {ip}\n" for name, ip in cluster_ips(services).items())
