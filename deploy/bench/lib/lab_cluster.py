"""The cluster of a benchmark: servers with TLS on new hosts of the lab, and agents that discover only files."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from deploy.bench.lib.lab import LONG_SECONDS, Lab
from deploy.harness.cluster import Agent, Cluster
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.process import Process

WRITERS = 16


class LabCluster(Cluster):
    command_seconds = LONG_SECONDS
    administers_through_last = False

    def __init__(self, lab: Lab, name: str, binary: Path, servers: int = 3) -> None:
        hosts = [lab.add_host(f"{name}-{number}") for number in range(1, servers + 1)]
        # A variable instead of the flag, because a baseline may be older than forwarding.
        prefix = (*lab.prefix, "env", "FAIRLEAD_DNS_UPSTREAM=none")
        super().__init__(lab.switch.gateway, hosts, binary=binary, directory=WORK / name, prefix=prefix)
        self.lab = lab
        self.processes: list[Process] = [*self.servers]
        self.no_workloads = self.directory / "no-workloads"

    def create(self, manifests: list[str]) -> None:
        shares = ["\n---\n".join(manifests[writer::WRITERS]) for writer in range(WRITERS)]
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(lambda share: self.cli("create", "-f", "-", stdin=share), shares))

    def start_agent(
        self, host: Host, *flags: str, mode: str = "nftables", workloads: Path | None = None, **options: Any
    ) -> Agent:
        """`options` are those of Agent."""
        flags = ("--systemd=off", "--container-socket=off", *flags)
        agent = Agent(self, host, mode, *flags, workloads=workloads or self.no_workloads, **options).start()
        self.processes.append(agent)
        return agent
