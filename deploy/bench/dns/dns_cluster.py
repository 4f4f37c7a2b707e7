"""The servers and agents of a Fairlead cluster as DNS servers."""

import os
from pathlib import Path

from deploy.bench.dns.measure import Resolver
from deploy.bench.dns.pinned_lab import pin
from deploy.bench.lib.lab import Lab
from deploy.bench.lib.lab_cluster import LabCluster
from deploy.harness.cluster import IS_LEADER, Agent, Server
from deploy.harness.system import Failure

NODE_LOCAL_ADDRESS = "169.254.74.53"
LOCAL = ["--dns-consistency", "local"]
STALE_READS = "fairlead_dns_stale_reads_total"


class DnsCluster(LabCluster):
    def __init__(self, lab: Lab, name: str, binary: Path, local_server: bool) -> None:
        """Starts the servers. With `local_server`, the third one answers DNS without the read barrier."""
        super().__init__(lab, name, binary)
        self.servers[-1].flags += LOCAL if local_server else []
        self.start()

    def create(self, manifests: list[str]) -> None:
        for process in self.processes:
            pin(process, os.sched_getaffinity(0))
        super().create(manifests)

    def resolver(self, process: Server | Agent, address: str, follower: bool = False) -> Resolver:
        def invariants() -> dict[str, float]:
            metrics = process.metrics()
            if STALE_READS not in metrics:
                raise Failure(f"{STALE_READS} is not exported, so stale answers would go unnoticed")
            if follower and metrics[IS_LEADER]:
                raise Failure("this follower has become the leader")
            return {STALE_READS: metrics[STALE_READS]}

        return Resolver(process.host, address, 53, process, self.processes, invariants)

    def follower(self) -> Resolver:
        """Returns a follower with default flags."""
        server = self.servers[1] if self.servers[0].metrics()[IS_LEADER] else self.servers[0]
        return self.resolver(server, server.address, follower=True)

    def local_server(self) -> Resolver:
        return self.resolver(self.servers[2], self.servers[2].address)

    def add_agent(self, name: str, local: bool, upstream: str = "none") -> Resolver:
        flags = ["--dns-upstream", upstream, *(LOCAL if local else [])]
        return self.resolver(self.start_agent(self.lab.add_host(name), *flags, with_metrics=True), NODE_LOCAL_ADDRESS)
