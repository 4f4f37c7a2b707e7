"""Hosts as network namespaces, and the links and switches between them."""

import contextlib
import ipaddress
import json
import os
import socket
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Self

from deploy.harness.process import Process
from deploy.harness.system import CLONE_NEWNET, Result, libc, run

FAMILIES = (4, 6)
# Marks the routes that a scenario adds, to tell them from the agent's.
ROUTE_PROTOCOL = "dhcp"
FORWARDING = {4: "ipv4/ip_forward", 6: "ipv6/conf/all/forwarding"}

# A new namespace inherits some settings from the machine. Duplicate address detection and ICMP rate limits would make
# the results of tests depend on timing.
TEST_SYSCTLS: Mapping[str, object] = {
    "ipv4/ip_forward": 0,
    "ipv4/icmp_ratemask": 0,
    "ipv6/icmp/ratemask": "",
    **{f"ipv4/conf/{scope}/{name}": 0 for scope in ("all", "default") for name in ("rp_filter", "send_redirects")},
    **{f"ipv6/conf/{scope}/accept_dad": 0 for scope in ("all", "default")},
}

# {family: address}
Addresses = dict[int, str]


def family_of(address: str) -> int:
    return 6 if ":" in address else 4


def with_port(address: str, port: int) -> str:
    return f"[{address}]:{port}" if family_of(address) == 6 else f"{address}:{port}"


class Subnet:
    """An IPv4 network, an IPv6 network, or one of each."""

    def __init__(self, *networks: str) -> None:
        self.cidr = {family_of(network): ipaddress.ip_network(network) for network in networks}

    def __getitem__(self, number: int) -> Addresses:
        return {family: str(network[number]) for family, network in self.cidr.items()}

    def __contains__(self, address: str) -> bool:
        return ipaddress.ip_address(address) in self.cidr[family_of(address)]


class Host:
    """A network namespace. `ip` is its first address in each family."""

    def __init__(self, name: str, namespace: str) -> None:
        self.name = name
        self.namespace = namespace
        self.ip: Addresses = {}
        self.is_current = False

    @classmethod
    def create(cls, name: str, current: bool = False, sysctls: Mapping[str, object] = TEST_SYSCTLS) -> Self:
        """Makes a host of a new namespace, or of the one that this process is in."""
        run("ip", "netns", *(["attach", name, os.getpid()] if current else ["add", name]))
        host = cls(name, f"/run/netns/{name}")
        host.is_current = current
        host.set_sysctls(sysctls)
        host.configure("link set lo up")
        return host

    @property
    def address(self) -> str:
        return self.ip[4]

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Moves this thread into the host. Sockets and processes made meanwhile stay there."""
        with open("/proc/thread-self/ns/net") as previous, open(self.namespace) as target:
            libc("setns", target.fileno(), CLONE_NEWNET)
            try:
                yield
            finally:
                libc("setns", previous.fileno(), CLONE_NEWNET)

    def socket(self, family: int, kind: socket.SocketKind, protocol: int = 0) -> socket.socket:
        with self.entered():
            return socket.socket(socket.AF_INET6 if family == 6 else socket.AF_INET, kind, protocol)

    def command(self, *command: object) -> list[object]:
        """Returns a command that runs on a host from `create`, with a /sys that shows its devices."""
        return [*command] if self.is_current else ["ip", "netns", "exec", self.name, *command]

    def start(self, name: str, *command: object) -> Process:
        return Process(name, *self.command(*command)).start()

    def run(self, *command: object, **options: Any) -> Result:
        with self.entered():
            return run(*command, **options)

    def shell(self, script: str, **options: Any) -> Result:
        return self.run("sh", "-ec", script, **options)

    def configure(self, *commands: str) -> None:
        with self.entered():
            run("ip", "-batch", "-", stdin="\n".join(commands) + "\n")

    def set_sysctls(self, values: Mapping[str, object]) -> None:
        with self.entered():
            for name, value in values.items():
                Path("/proc/sys/net", name).write_text(f"{value}\n")

    def sysctl(self, name: str) -> str:
        with self.entered():
            return Path("/proc/sys/net", name).read_text().strip()

    def set_forwarding(self, enabled: bool) -> None:
        self.set_sysctls({name: int(enabled) for name in FORWARDING.values()})

    def add_address(self, device: str, subnet: Subnet, number: int) -> Addresses:
        addresses = subnet[number]
        self.configure(
            *(f"address add {addresses[f]}/{network.prefixlen} dev {device}" for f, network in subnet.cidr.items()),
            f"link set {device} up",
        )
        self.ip = self.ip or addresses
        return addresses

    def add_loopback_address(self, addresses: Addresses) -> None:
        self.configure(*(f"address add {address} dev lo" for address in addresses.values()))

    def route(self, verb: str, subnet: Subnet | None, gateways: Addresses) -> None:
        """Adds, replaces or deletes a route for each gateway. `subnet` None is the default route."""
        self.configure(
            *(
                f"route {verb} {subnet.cidr[family] if subnet else 'default'} via {gateway} proto {ROUTE_PROTOCOL}"
                for family, gateway in gateways.items()
            )
        )

    def connect(self, device: str, other: "Host", other_device: str, bridge: str | None = None) -> None:
        self.configure(
            f"link add name {device} type veth peer name {other_device} netns {other.name}",
            f"link set {device} up" + (f" master {bridge}" if bridge else ""),
        )


class Switch:
    """The bridge brINDEX on `gateway`, which has the subnet's first address.

    A host is connected with its ethINDEX, at a port that has its name and `suffix`. Switch 0 is its default route.
    """

    def __init__(
        self,
        gateway: Host,
        subnet: Subnet,
        index: int = 0,
        suffix: str = "",
        sysctls: Mapping[str, object] = TEST_SYSCTLS,
    ) -> None:
        self.gateway, self.subnet = gateway, subnet
        self.hosts: list[Host] = []
        self._index, self._suffix, self._sysctls = index, suffix, sysctls
        # Without a fixed address, a bridge changes its own when ports come and go.
        gateway.configure(f"link add br{index} address 02:00:00:00:00:{index + 1:02x} type bridge mcast_snooping 0")
        gateway.add_address(f"br{index}", subnet, 1)

    def add_host(self, name: str, number: int) -> Host:
        host = Host.create(name, sysctls=self._sysctls)
        self.connect(host, number)
        return host

    def connect(self, host: Host, number: int) -> None:
        self.hosts.append(host)
        self.gateway.connect(host.name + self._suffix, host, f"eth{self._index}", bridge=f"br{self._index}")
        host.add_address(f"eth{self._index}", self.subnet, number)
        if self._index == 0:
            host.route("add", None, self.subnet[1])

    def set_links(self, hosts: list[Host], up: bool) -> None:
        self.gateway.configure(*(f"link set {host.name}{self._suffix} {'up' if up else 'down'}" for host in hosts))

    def set_attached(self, host: Host, attached: bool) -> None:
        """A host that is not attached keeps its carrier, but no frame passes."""
        master = f"master br{self._index}" if attached else "nomaster"
        self.gateway.configure(f"link set {host.name}{self._suffix} {master}")


def remove_all_hosts() -> None:
    """Also removes the links and switches of the namespace that this process is in."""
    links = json.loads(run("ip", "-json", "-details", "link").stdout)
    names = [link["ifname"] for link in links if link.get("linkinfo", {}).get("info_kind") in ("veth", "bridge")]
    # The kernel deletes a group of links much faster than each alone.
    run("ip", "-batch", "-", stdin="".join(f"link set {name} group 1\n" for name in names) + "link delete group 1\n")
    # The private /run names no namespace of the machine.
    run("ip", "-all", "netns", "delete")
