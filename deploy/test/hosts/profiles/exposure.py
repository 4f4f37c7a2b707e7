"""What `why`, `describe` and `check` say about who gets in from outside, compared with what clients see.

n1 has a public interface besides that of the LAN. A stranger, a friend and a banned client are on it.
"""

import ipaddress
import itertools
import json
import shlex
import time
from collections.abc import Callable
from dataclasses import dataclass

from deploy.harness.network import FAMILIES, Addresses, Host, Subnet, family_of, with_port
from deploy.harness.objects import Json, Service, service_manifest
from deploy.harness.suite import NO_NFTABLES
from deploy.test.hosts import diagnosis
from deploy.test.hosts.case import LAN, LOCAL_PORT, REMOTE_PORT, SSH_PORT, HostCase
from deploy.test.hosts.catalog import profile
from deploy.test.hosts.profiles.firewalls import start_firewalld
from deploy.test.hosts.traffic import Flow, flows, send

PUBLIC = Subnet("198.51.100.0/24", "2001:db8:51::/64")
N1, STRANGER, FRIEND, BANNED = (PUBLIC[number] for number in (11, 7, 20, 66))
POOL = LAN[200]
# `describe` waits one second for a node. Other queries wait five.
MAX_DESCRIBE_SECONDS = 4
# The bans are in named sets, as fail2ban keeps them.
NFTABLES_RULES = """table inet filter {
    set banned4 { type ipv4_addr; }
    set banned6 { type ipv6_addr; }
    chain bans { ip saddr @banned4 drop; ip6 saddr @banned6 drop; }
    chain input {
        type filter hook input priority filter; policy drop;
        ct state established,related accept
        ct status dnat accept
        iifname { "lo", "eth0" } accept
        meta l4proto ipv6-icmp accept
        jump bans
    }
}
"""


@dataclass(frozen=True)
class Firewall:
    """A firewall that admits only the LAN, and its commands as format strings."""

    enable: Callable[[HostCase], None]
    allow_port: str
    allow_client: str
    ban: str
    # A part of the name of the chain that holds a ban.
    ban_chain: str


def enable_ufw(case: HostCase) -> None:
    case.n1.shell("ufw allow in on eth0; ufw --force enable")


def enable_firewalld(case: HostCase) -> None:
    start_firewalld(case)
    case.n1.shell("firewall-cmd --zone=trusted --add-interface=eth0")


def enable_nftables(case: HostCase) -> None:
    case.n1.run("nft", "-f", "-", stdin=NFTABLES_RULES)


UFW = Firewall(
    enable_ufw,
    allow_port="ufw allow {port}/{protocol}",
    allow_client="ufw allow from {address}",
    ban="ufw prepend deny from {address}",
    ban_chain="-user-input",
)
FIREWALLD = Firewall(
    enable_firewalld,
    allow_port="firewall-cmd --add-port={port}/{protocol}",
    allow_client="firewall-cmd --zone=trusted --add-source={address}",
    ban="firewall-cmd --zone=drop --add-source={address}",
    ban_chain="drop",
)
NFTABLES = Firewall(
    enable_nftables,
    allow_port="nft add rule inet filter input {protocol} dport {port} accept",
    allow_client="nft add rule inet filter input {ip} saddr {address} accept",
    ban="nft add element inet filter banned{family} '{{ {address} }}'",
    ban_chain="bans",
)


class Site:
    """The standard hosts, the public network, and the LoadBalancer Service `web` with a backend on n2."""

    def __init__(self, case: HostCase, firewall: Firewall | None = None) -> None:
        self.case = case
        case.build()
        self.outside = Host.create("outside")
        case.n1.connect("eth2", self.outside, "eth0")
        case.n1.add_address("eth2", PUBLIC, 11)
        for number in (7, 20, 66):
            self.outside.add_address("eth0", PUBLIC, number)
        if firewall:
            firewall.enable(case)
        case.start(flows("to the host", case.lan, case.n1.ip, SSH_PORT, "n1"))
        case.add_backend(case.n2, "web", REMOTE_PORT)
        case.cluster.cli("create", "addresspool", "lan", "--addresses", ",".join(f"{a}-{a}" for a in POOL.values()))
        (self.web,) = case.cluster.create_services("web", type="LoadBalancer")
        case.cluster.cli("wait", "service/web", "--for=condition=AddressAnnounced", "--timeout=90s")

    def frontends(self, service: Service) -> list[Json]:
        return list(json.loads(self.case.report("why", service.name).stdout)["exposure"])

    def predicted_flows(self, service: Service, frontend: Json) -> list[Flow]:
        """Returns a request of each client that has a route to `frontend`, with the outcome that `why` predicts."""
        address, port = frontend["address"].rsplit(":", 1)
        address = address.strip("[]")
        clients: list[tuple[Host, Addresses]] = []
        if address in PUBLIC:
            clients = [(self.outside, source) for source in (STRANGER, FRIEND, BANNED)]
        elif address in LAN:
            clients = [(self.case.lan, self.case.lan.ip)]
        requests = []
        for host, sources in clients:
            source = sources[family_of(address)]
            networks = map(ipaddress.ip_network, frontend["exceptions"])
            is_exception = any(ipaddress.ip_address(source) in network for network in networks)
            gets_in = (frontend["audience"] == "anyone") != is_exception
            name = f"{source}, for which why says {frontend['audience']} {frontend['exceptions']} {frontend['reason']}"
            servers = frozenset([service.name] if gets_in else [])
            requests.append(Flow(name, host, address, int(port), frontend["protocol"], servers, source))
        return requests

    def expect_audience(self, name: str, service: Service, audience: str, *exceptions: Addresses) -> None:
        """Requires this verdict on n1's public NodePorts, and that all verdicts agree with real requests."""

        def problems() -> list[str]:
            frontends = self.frontends(service)
            found = []
            for family in FAMILIES:
                address = with_port(N1[family], service.node_port)
                verdicts = [(it["audience"], it["exceptions"]) for it in frontends if it["address"] == address]
                if verdicts != [(audience, [client[family] for client in exceptions])] * 2:
                    found += [f"at {address}: {[it for it in frontends if it['address'] == address]}"]
            requests = [flow for frontend in frontends for flow in self.predicted_flows(service, frontend)]
            outcomes = send(requests, 2).items() if requests else []
            return found + [f"{flow}: {outcome}" for flow, outcome in outcomes if not flow.accepts(outcome)]

        self.case.eventually(f"{name}: why says {audience}, and clients agree", problems)

    def expect_warning(self, name: str, is_expected: bool) -> list[Json]:
        """Requires that `check` warns of the public NodePort, or that it does not. Returns the warnings."""
        findings = diagnosis.findings(self.case.report("check"), "warn")
        warnings = [finding for finding in findings if finding.get("see", "").endswith("#exposure")]
        named = [with_port(N1[family], self.web.node_port) in str(warnings) for family in FAMILIES]
        is_right = all(named) and len(warnings) == 1 if is_expected else not warnings
        expected = "warns" if is_expected else "does not warn"
        self.case.expect(f"{name}: check {expected}", [] if is_right else [str(warnings)])
        return warnings

    def expect_hint_closes(self, hint: str) -> None:
        self.case.cluster.cli(*shlex.split(hint)[1:])
        closed = flows("a stranger", self.outside, N1, self.web.node_port, sources=STRANGER)
        lan = [flow for frontend in self.frontends(self.web) for flow in self.predicted_flows(self.web, frontend)]
        served = [flow for flow in lan if flow.servers and flow.address in POOL.values()]
        self.case.expect("the Service's addresses are still listed as open", [] if len(served) == 4 else [str(lan)])
        self.case.expect_traffic("the hint closes the public port, and the LAN keeps its address", closed + served)
        self.expect_warning("after the hint", False)

    def for_each_family(self, command: str, client: Addresses) -> None:
        for family, name in ((4, "ip"), (6, "ip6")):
            self.case.n1.shell(command.format(address=client[family], family=family, ip=name))


@profile("exposure-nftables", "the same with nftables", excluded=NO_NFTABLES, firewall=NFTABLES)
@profile("exposure-firewalld", "the same with firewalld", excluded=NO_NFTABLES, firewall=FIREWALLD)
@profile("exposure-ufw", "why and check say whom ufw lets in at a public address", firewall=UFW)
def behind_firewall(case: HostCase, firewall: Firewall) -> None:
    site = Site(case, firewall)
    case.add_backend(case.n1, "asked", LOCAL_PORT)
    (asked,) = case.cluster.create_services("asked")
    site.expect_audience("an implicit NodePort", site.web, "nobody")
    site.expect_warning("a closed NodePort", False)

    site.for_each_family(firewall.allow_client, FRIEND)
    site.for_each_family(firewall.ban, BANNED)
    site.expect_audience("an allowed client", site.web, "some", FRIEND)
    site.expect_audience("the type NodePort", asked, "anyone", BANNED)
    site.expect_warning("a NodePort for one client", False)
    internal = service_manifest("internal", FAMILIES, type="ClusterIP", selector={"app": "web"})
    case.cluster.apply([internal])
    for name, family in itertools.product(("asked", "internal"), FAMILIES):
        findings = diagnosis.findings(case.report("why", name, "--from", BANNED[family]))
        lines = [line for finding in findings if BANNED[family] in finding["text"] for line in finding["details"]]
        named = [line for line in lines if "on n1: stopped by" in line and firewall.ban_chain in line]
        case.expect(f"why {name} --from names the IPv{family} ban", [] if named else [str(findings)])

    for protocol in ("tcp", "udp"):
        case.n1.shell(firewall.allow_port.format(port=site.web.node_port, protocol=protocol))
    site.expect_audience("an allowed port", site.web, "anyone", BANNED)
    for warning in site.expect_warning("an allowed port", True):
        site.expect_hint_closes(warning["hint"])


@profile("exposure-bypass", "check warns of a NodePort that --host-firewall bypass or off opens")
def bypass(case: HostCase) -> None:
    site = Site(case, UFW)
    site.for_each_family(UFW.ban, BANNED)
    case.agents[case.n1].restart("--host-firewall=bypass")
    site.expect_audience("bypass", site.web, "anyone")
    site.expect_warning("bypass", True)

    case.agents[case.n1].restart("--host-firewall=off")
    site.for_each_family("ufw delete deny from {address}", BANNED)
    site.expect_audience("off", site.web, "nobody")
    site.expect_warning("off", False)
    # With IPVS, requests pass the input chain instead of the forward chain.
    case.n1.shell(f"ufw allow {site.web.node_port}" if case.mode == "ipvs" else "ufw default allow routed")
    site.expect_audience("off, and allowed", site.web, "anyone")
    site.expect_warning("off, and allowed", True)


@profile("exposure-open", "a public address without a firewall; source ranges; a node that does not answer")
def without_firewall(case: HostCase) -> None:
    site = Site(case)

    def set_source_ranges(ranges: list[str]) -> None:
        case.cluster.cli("patch", "service", "web", "-p", json.dumps({"spec": {"loadBalancerSourceRanges": ranges}}))

    set_source_ranges([f"{FRIEND[4]}/32", f"{FRIEND[6]}/128"])
    site.expect_audience("source ranges", site.web, "some", FRIEND)
    site.expect_warning("source ranges", False)
    set_source_ranges([])
    site.expect_audience("no firewall", site.web, "anyone")
    warnings = site.expect_warning("no firewall", True)
    if not case.in_vm:
        # nft lists this rule without its meaning.
        case.n1.shell("iptables -t mangle -A FORWARD -p tcp --syn -j TCPMSS --clamp-mss-to-pmtu")
        site.expect_audience("a clamped MSS", site.web, "anyone")

    case.agents[case.n2].freeze()
    started = time.monotonic()
    described = case.cluster.cli("describe", "service", "web").stdout
    seconds = time.monotonic() - started
    case.agents[case.n2].resume()
    wanted = [f"{N1[4]}:{site.web.node_port}/TCP on n1: open to anyone", "on n2: unknown (the node does not answer)"]
    missing = [f"no {text!r} in {described}" for text in wanted if text not in described]
    case.expect("describe lists n1, and names n2", missing)
    if not case.in_vm:
        case.expect("describe does not wait for n2", [f"{seconds:.1f} s"] if seconds > MAX_DESCRIBE_SECONDS else [])
    for warning in warnings:
        site.expect_hint_closes(warning["hint"])
