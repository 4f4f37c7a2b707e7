"""CoreDNS and Knot, on the host of a Fairlead server or agent and under its network conditions."""

from pathlib import Path

from deploy.bench.dns.dataset import ZONE
from deploy.bench.dns.measure import Resolver
from deploy.bench.lib.lab import Lab
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host


def listen_address(host: Host, port: int, node_address: str | None) -> tuple[str, str, int]:
    """Returns the address to bind, and the address and port to query.

    On a node, queries go to port 53 of `node_address` and pass connection tracking and DNAT, as the agent's do.
    """
    if node_address is None:
        return host.address, host.address, port
    host.configure(f"address add {node_address}/32 dev lo")
    rule = f"ip daddr {node_address} meta l4proto {{ tcp, udp }} th dport 53 dnat to {node_address}:{port}"
    table = f"table ip peers {{\nchain output {{\ntype nat hook output priority -100\n{rule}\n}}\n}}\n"
    host.run("nft", "-f", "-", stdin=table)
    return node_address, node_address, 53


def start_coredns(lab: Lab, host: Host, on_node: bool, binary: Path, kubeconfig: Path) -> Resolver:
    name, port = f"coredns-{host.name}", 5301
    bind, address, query_port = listen_address(host, port, "169.254.74.54" if on_node else None)
    config = WORK / f"{name}.conf"
    config.write_text(
        f"{ZONE}:{port} {{\nbind {bind}\nkubernetes {ZONE} {{\nkubeconfig {kubeconfig} fairlead\n}}\n}}\n"
    )
    process = lab.start(name, host, binary, "-conf", config)
    return Resolver(host, address, query_port, process, [process])


def start_forwarding_coredns(lab: Lab, host: Host, binary: Path, upstream: str) -> Resolver:
    name, port = f"coredns-{host.name}", 5301
    bind, address, query_port = listen_address(host, port, "169.254.74.54")
    config = WORK / f"{name}.conf"
    config.write_text(f".:{port} {{\nbind {bind}\ncache\nforward . {upstream}\n}}\n")
    process = lab.start(name, host, binary, "-conf", config)
    return Resolver(host, address, query_port, process, [process])


def start_knot(lab: Lab, host: Host, on_node: bool, zone: str, origin: str = ZONE, port: int = 5302) -> Resolver:
    name = f"knot-{host.name}"
    bind, address, query_port = listen_address(host, port, "169.254.74.55" if on_node else None)
    directory = WORK / name
    directory.mkdir()
    (directory / "zone").write_text(zone)
    (directory / "knot.conf").write_text(f"""\
server:
  rundir: "{directory}"
  listen: {bind}@{port}
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
database:
  storage: "{directory}"
zone:
  - domain: {origin}
    file: "{directory}/zone"
""")
    process = lab.start(name, host, "knotd", "--config", directory / "knot.conf")
    return Resolver(host, address, query_port, process, [process])
