"""Hosts as network namespaces, and the dual-stack links between them."""

import contextlib
import ipaddress
import os
import socket
from pathlib import Path

from system import CLONE_NEWNET, libc, run

FAMILIES = (4, 6)
# Marks the routes that a profile adds, to tell them from the agent's.
ROUTE_PROTOCOL = "dhcp"
FORWARDING = {4: "ipv4/ip_forward", 6: "ipv6/conf/all/forwarding"}

# A new namespace inherits some settings from the machine. Duplicate address detection and ICMP rate limits would make
# results depend on timing.
_DEFAULTS = {
    "ipv4/ip_forward": 0,
    "ipv4/icmp_ratemask": 0,
    "ipv6/icmp/ratemask": "",
    **{f"ipv4/conf/{scope}/{name}": 0 for scope in ("all", "default") for name in ("rp_filter", "send_redirects")},
    **{f"ipv6/conf/{scope}/accept_dad": 0 for scope in ("all", "default")},
}


def family_of(address):
    return 6 if ":" in address else 4


def with_port(address, port):
    return f"[{address}]:{port}" if family_of(address) == 6 else f"{address}:{port}"


class Subnet:
    """An IPv4 and an IPv6 network. Addresses are passed around as {family: address}."""

    def __init__(self, ipv4, ipv6):
        self.cidr = {4: ipaddress.ip_network(ipv4), 6: ipaddress.ip_network(ipv6)}

    def __getitem__(self, number):
        return {family: str(network[number]) for family, network in self.cidr.items()}

    def __contains__(self, address):
        return ipaddress.ip_address(address) in self.cidr[family_of(address)]


class Host:
    """A network namespace. `ip` is its first address in each family."""

    def __init__(self, name, namespace):
        self.name = name
        self.namespace = namespace
        self.ip = {}

    @classmethod
    def create(cls, name, current=False):
        """Makes a host of a new namespace, or of the sandbox's own."""
        run("ip", "netns", *(["attach", name, os.getpid()] if current else ["add", name]))
        host = cls(name, f"/run/netns/{name}")
        host.set_sysctls(_DEFAULTS)
        host.configure("link set lo up")
        return host

    @contextlib.contextmanager
    def entered(self):
        """Moves this thread into the host. Sockets and processes made meanwhile stay there."""
        with open("/proc/thread-self/ns/net") as previous, open(self.namespace) as target:
            libc("setns", target.fileno(), CLONE_NEWNET)
            try:
                yield
            finally:
                libc("setns", previous.fileno(), CLONE_NEWNET)

    def socket(self, family, kind, protocol=0):
        with self.entered():
            return socket.socket(socket.AF_INET6 if family == 6 else socket.AF_INET, kind, protocol)

    def run(self, *command, **options):
        with self.entered():
            return run(*command, **options)

    def shell(self, script, **options):
        return self.run("sh", "-ec", script, **options)

    def configure(self, *commands):
        self.run("ip", "-batch", "-", stdin="\n".join(commands) + "\n")

    def set_sysctls(self, values):
        with self.entered():
            for name, value in values.items():
                Path("/proc/sys/net", name).write_text(f"{value}\n")

    def sysctl(self, name):
        with self.entered():
            return Path("/proc/sys/net", name).read_text().strip()

    def set_forwarding(self, enabled):
        self.set_sysctls({name: int(enabled) for name in FORWARDING.values()})

    def add_address(self, device, subnet, number):
        addresses = subnet[number]
        self.configure(
            *(f"address add {addresses[f]}/{subnet.cidr[f].prefixlen} dev {device}" for f in FAMILIES),
            f"link set {device} up",
        )
        self.ip = self.ip or addresses
        return addresses

    def add_loopback_address(self, addresses):
        self.configure(*(f"address add {address} dev lo" for address in addresses.values()))

    def route(self, verb, subnet, gateways):
        """Adds, replaces or deletes a route for each gateway. `subnet` None is the default route."""
        self.configure(
            *(
                f"route {verb} {subnet.cidr[family] if subnet else 'default'} via {gateway} proto {ROUTE_PROTOCOL}"
                for family, gateway in gateways.items()
            )
        )

    def connect(self, device, other, other_device, bridge=None):
        self.configure(
            f"link add name {device} type veth peer name {other_device} netns {other.name}",
            f"link set {device} up" + (f" master {bridge}" if bridge else ""),
        )
