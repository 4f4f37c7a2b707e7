"""Creating Services: defaults, validation, allocation and warnings."""

import random
from collections.abc import Iterator
from functools import partial

from cli.tests.differential.case import Case, Json, Session, compact
from cli.tests.differential.service_differences import CREATION
from cli.tests.differential.services import EXTERNAL_IPS, IPV4, IPV6, OTHER_IPV4, PORT, changes, masked, merged, service

TYPES: dict[str, Json] = {
    "ClusterIP": {"ports": PORT},
    "headless": {"clusterIP": "None", "ports": PORT},
    "NodePort": {"type": "NodePort", "ports": PORT},
    "LoadBalancer": {"type": "LoadBalancer", "ports": PORT},
    "ExternalName": {"type": "ExternalName", "externalName": "db.example.com"},
}
# Values that are valid for at least one type. Each is tried with every type, and in random combinations.
PLAUSIBLE: dict[str, list[Json]] = {
    "ports": [
        None,
        [{"port": 80, "nodePort": 30001}],
        [{"name": "a", "port": 53}, {"name": "b", "port": 53, "protocol": "UDP"}],
    ],
    "selector": [{"app": "web"}],
    "clusterIP": [IPV4, IPV6, "None"],
    "clusterIPs": [[IPV4], [IPV6, IPV4]],
    "ipFamilies": [["IPv6"], ["IPv4", "IPv6"]],
    "ipFamilyPolicy": ["SingleStack", "PreferDualStack", "RequireDualStack"],
    "externalIPs": [EXTERNAL_IPS],
    "externalName": ["other.example.com."],
    "externalTrafficPolicy": ["Cluster", "Local"],
    "internalTrafficPolicy": ["Local"],
    "healthCheckNodePort": [30002],
    "sessionAffinity": ["ClientIP"],
    "sessionAffinityConfig": [{"clientIP": {"timeoutSeconds": 60}}],
    "loadBalancerIP": ["203.0.113.9"],
    "loadBalancerClass": ["example.com/lb"],
    "loadBalancerSourceRanges": [["192.0.2.0/24"]],
    "allocateLoadBalancerNodePorts": [False],
    "publishNotReadyAddresses": [True],
    "trafficDistribution": ["PreferClose", "PreferSameNode"],
}
ADDRESSES = [
    "",
    "x",
    "010.96.0.50",
    "::ffff:10.96.0.50",
    "FD00:96:0::50",
    "0.0.0.0",
    "127.0.0.1",
    "169.254.1.1",
    "224.0.0.1",
]
RANGES = [" 192.0.2.0/24 ", "192.0.2.1/24", "192.0.2.1", "192.0.02.0/24", "2001:DB8::/64", "::ffff:192.0.2.0/120", ""]
PORTS: list[Json] = [
    *({"port": number} for number in (0, -1, 65535, 65536)),
    *({"port": 80, "name": name} for name in ("HTTP", "1", "a_b", "a" * 63, "a" * 64)),
    *({"port": 80, "protocol": name} for name in ("SCTP", "tcp", "")),
    *({"port": 80, "targetPort": to} for to in (0, "", 65536, -1, "http", "8080", "a--b", "a" * 16, "HTTP")),
    *({"port": 80, "appProtocol": name} for name in ("", "kubernetes.io/h2c", "a b")),
    *({"port": 80, "nodePort": number} for number in (-1, 80, 30000, 32768, 65536)),
]
SECOND_PORTS: list[Json] = [
    {"port": 81},
    {"name": "a", "port": 81},
    {"name": "b", "port": 80},
    {"name": "b", "port": 81, "nodePort": 30001},
    {"name": "b", "port": 80, "protocol": "UDP"},
    {"name": "b", "port": 80, "protocol": "UDP", "nodePort": 30001},
    {"name": "b", "port": 80, "protocol": "UDP", "nodePort": 30002},
    {"name": "b", "port": 81, "protocol": "UDP", "nodePort": 30001},
]
LOCAL = {"externalTrafficPolicy": "Local"}
EDGES: dict[str, list[Json]] = {
    "ClusterIP": [
        *({"clusterIP": text} for text in (*ADDRESSES, "none", "10.96.0.0", "10.111.255.255", "192.0.2.1")),
        *({"externalIPs": [text]} for text in ADDRESSES),
        {"externalIPs": EXTERNAL_IPS * 2},
        *(
            {"clusterIP": IPV4, "clusterIPs": ips, "ipFamilyPolicy": policy}
            for ips in ([OTHER_IPV4], [IPV4, IPV6], [IPV4, OTHER_IPV4], [IPV4, "None"], [IPV4, ""], [IPV4, IPV6, IPV6])
            for policy in (None, "RequireDualStack")
        ),
        {"clusterIP": "None", "clusterIPs": ["None", IPV4]},
        *({"ipFamilies": names, "ipFamilyPolicy": "PreferDualStack"} for names in (["IPv4", "IPv4"], ["ipv4"], [""])),
        *({field: text} for field in ("type", "ipFamilyPolicy", "sessionAffinity") for text in ("", "x")),
        *({field: text} for field in ("internalTrafficPolicy", "trafficDistribution") for text in ("", "x")),
        {"trafficDistribution": "PreferSameZone"},
        *(
            {"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": n}}}
            for n in (0, 86400, 86401)
        ),
        {"sessionAffinity": "ClientIP", "sessionAffinityConfig": {}},
        *({"selector": labels} for labels in ({}, {"a b": "c"}, {"a": "b c"}, {"a": ""})),
    ],
    "NodePort": [
        *({"ports": [port]} for port in PORTS),
        *({"ports": [{"name": "a", "port": 80, "nodePort": 30001}, port]} for port in SECOND_PORTS),
        {"ports": [{"name": "b", "port": 80, "protocol": "UDP"}, {"name": "a", "port": 80, "nodePort": 30001}]},
    ],
    "LoadBalancer": [
        *({"loadBalancerSourceRanges": [text]} for text in RANGES),
        *({"loadBalancerIP": text} for text in ("x", "203.0.113.09")),
        *({"loadBalancerClass": text} for text in ("", "a b")),
        {"externalTrafficPolicy": "x"},
        *(LOCAL | {"healthCheckNodePort": number} for number in (-1, 80, 30002, 65536)),
        LOCAL | {"healthCheckNodePort": 30001, "ports": [{"port": 80, "nodePort": 30001}]},
        LOCAL | {"healthCheckNodePort": 30001, "ports": [{"port": 80, "nodePort": 30001, "protocol": "UDP"}]},
        LOCAL | {"allocateLoadBalancerNodePorts": False},
        {
            "allocateLoadBalancerNodePorts": False,
            "ports": [{"name": "a", "port": 80, "nodePort": 30001}, SECOND_PORTS[4]],
        },
    ],
    "ExternalName": [
        {"externalName": text} for text in (None, ".", "DB.example.com", "a_b.example.com", "192.0.2.1", "a..")
    ],
}


def create(spec: Json, session: Session) -> None:
    response = session.call("POST", "services", service(spec))
    session.answer("create", response, lambda body: changes(spec, masked(body["spec"])))


def create_twice(spec: Json, session: Session) -> None:
    session.must("POST", "services", service(spec))
    for label, name, query in (
        ("same name", "web", ""),
        ("dry run", "other", "?dryRun=All"),
        ("other name", "other", ""),
    ):
        session.answer(label, session.call("POST", f"services{query}", service(spec, name=name)))


def inputs() -> Iterator[tuple[str, Json]]:
    for kind in TYPES:
        yield kind, {}
        yield from ((kind, {field: value}) for field, values in PLAUSIBLE.items() for value in values)
        yield from ((kind, edge) for edge in EDGES.get(kind, []))
    generator = random.Random(1)
    for _ in range(80):
        fields = generator.sample(list(PLAUSIBLE), generator.randint(2, 3))
        yield generator.choice(list(TYPES)), {field: generator.choice(PLAUSIBLE[field]) for field in fields}


def cases() -> Iterator[Case]:
    specs = {f"{kind} {compact(fields)}": merged(TYPES[kind], fields) for kind, fields in inputs()}
    yield from (Case(name, partial(create, spec)) for name, spec in specs.items())
    for fields in (
        {},
        {"clusterIP": IPV4},
        {"ports": [{"port": 80, "nodePort": 30001}]},
        {"healthCheckNodePort": 30002},
    ):
        yield Case(f"twice {compact(fields)}", partial(create_twice, TYPES["LoadBalancer"] | LOCAL | fields))


DIFFERENCES = CREATION
