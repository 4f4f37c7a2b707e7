"""The servers and agents of a Fairlead cluster as DNS servers."""

import os
from pathlib import Path

from cluster import IS_LEADER, METRICS_PORT, Cluster
from lab import BenchError, Host, Lab
from measure import Resolver
from pinned_lab import pin

NODE_LOCAL_ADDRESS = "169.254.74.53"
LOCAL = ["--dns-consistency", "local"]
STALE_READS = "fairlead_dns_stale_reads_total"


class DnsCluster(Cluster):
    def __init__(self, lab: Lab, name: str, binary: Path, local_server: bool) -> None:
        """Starts the servers. With `local_server`, the third one answers DNS without the read barrier."""
        super().__init__(lab, name, binary, LOCAL if local_server else [])

    def create(self, manifests: list[str]) -> None:
        for process in self.processes:
            pin(process, os.sched_getaffinity(0))
        super().create(manifests)

    def resolver(self, host: Host, address: str, follower: bool = False) -> Resolver:
        def invariants() -> dict[str, float]:
            metrics = self.metrics(host)
            if STALE_READS not in metrics:
                raise BenchError(f"{STALE_READS} is not exported, so stale answers would go unnoticed")
            if follower and metrics[IS_LEADER]:
                raise BenchError("this follower has become the leader")
            return {STALE_READS: metrics[STALE_READS]}

        process = next(process for process in self.processes if process.name == host.name)
        return Resolver(host, address, 53, process, self.processes, invariants)

    def follower(self) -> Resolver:
        """Returns a follower with default flags."""
        host = self.hosts[1] if self.metrics(self.hosts[0])[IS_LEADER] else self.hosts[0]
        return self.resolver(host, host.address, follower=True)

    def local_server(self) -> Resolver:
        return self.resolver(self.hosts[2], self.hosts[2].address)

    def add_agent(self, name: str, local: bool, upstream: str = "none") -> Resolver:
        host = self.lab.add_host(name)
        flags = ["--listen-metrics", f"{host.address}:{METRICS_PORT}", "--dns-upstream", upstream]
        self.start_agent(host, name, *flags, *(LOCAL if local else []))
        return self.resolver(host, NODE_LOCAL_ADDRESS)
