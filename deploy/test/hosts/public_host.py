"""n1 as a virtual machine with a public interface, the firewalls that it may have, and what outsiders reach there.

The hosts:

    stranger, banned (addresses of isp)
       |
      isp --- neighbour      the public segment
       |
      n1 (eth2) --- lan, n2
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from deploy.harness.network import Addresses, Host, Subnet, Switch
from deploy.harness.objects import SERVICE_PORT
from deploy.test.hosts.case import LAN, LOCAL_PORT, SERVICE_RANGE, SSH_PORT, HostCase
from deploy.test.hosts.node_dns import ADDRESS as DNS_ADDRESS
from deploy.test.hosts.traffic import Flow, flows

PUBLIC = Subnet("198.51.100.0/24", "2001:db8:100::/64")
FAR = Subnet("203.0.113.0/26", "2001:db8:200::/64")
PUBLIC_INTERFACE = "eth2"
# By the name of the Service. `local` has its endpoint on n1, and `remote` on n2.
CLUSTER_IPS = {"local": SERVICE_RANGE[80], "remote": SERVICE_RANGE[81]}
NODE_PORTS = {"local": 30080, "remote": 30081}
LAN_ADDRESSES = {"local": LAN[200], "remote": LAN[201]}
PUBLIC_ADDRESSES = {"local": PUBLIC[200], "remote": PUBLIC[201]}


@dataclass(frozen=True)
class Client:
    name: str
    host: Host
    sources: Addresses = field(hash=False)


@dataclass(frozen=True)
class Target:
    """An address and port that a scan tries. `kind` is how a scenario names it among the open ones."""

    kind: str
    addresses: Addresses
    port: int
    server: str


class PublicHost:
    def __init__(self, case: HostCase) -> None:
        isp = Host.create("isp")
        switch = Switch(isp, PUBLIC, index=2)
        switch.connect(case.n1, 11)
        self.ip = PUBLIC[11]
        case.n1.route("add", FAR, PUBLIC[1])
        for number in (7, 8):
            isp.add_loopback_address(FAR[number])
        self.stranger = Client("stranger", isp, FAR[7])
        self.banned = Client("banned", isp, FAR[8])

        # Only a machine on the same segment can send packets for private addresses to n1.
        neighbour = switch.add_host("neighbour", 50)
        neighbour.route("add", None, self.ip)
        self.neighbour = Client("neighbour", neighbour, PUBLIC[50])
        case.lan.route("add", SERVICE_RANGE, case.n1.ip)
        case.lan.route("add", Subnet(f"{DNS_ADDRESS}/32"), {4: case.n1.address})
        self.lan = Client("lan", case.lan, case.lan.ip)
        self._private_ip = case.n1.ip

    def scan(self, client: Client, open_kinds: Iterable[str]) -> list[Flow]:
        """Returns a flow to everything that `client` can address. Only those of `open_kinds` are to be answered."""
        found = []
        for target in self._targets(client):
            servers = [target.server] if target.kind in open_kinds else []
            name = f"{client.name} -> {target.kind} of {target.server}"
            found += flows(name, client.host, target.addresses, target.port, *servers, sources=client.sources)
        return found

    def _targets(self, client: Client) -> list[Target]:
        host_ip = self._private_ip if client is self.lan else self.ip
        targets = [Target("ssh", host_ip, SSH_PORT, "n1"), Target("own port", host_ip, LOCAL_PORT, "local")]
        for name, node_port in NODE_PORTS.items():
            targets.append(Target("NodePort", host_ip, node_port, name))
            if client is not self.lan:
                targets.append(Target("public address", PUBLIC_ADDRESSES[name], SERVICE_PORT, name))
            if client in (self.lan, self.neighbour):
                targets.append(Target("ClusterIP", CLUSTER_IPS[name], SERVICE_PORT, name))
                targets.append(Target("LAN address", LAN_ADDRESSES[name], SERVICE_PORT, name))
        return targets
