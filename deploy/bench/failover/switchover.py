"""A planned switchover of a database, as pooled clients see it through a Service and through HAProxy."""

import itertools
import json
import math
import time
from dataclasses import dataclass
from functools import partial

from deploy.bench.failover.cost import remove_node
from deploy.bench.failover.databases import Database, PostgreSQL, Redis
from deploy.bench.failover.faults import random_moment, sleep_until
from deploy.bench.failover.testbed import Testbed
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.harness.namespaces import WORK
from deploy.harness.network import Host
from deploy.harness.process import Process, wait_until
from deploy.harness.system import DEPLOY, Failure

DATABASES: dict[str, type[Database]] = {"postgresql": PostgreSQL, "redis": Redis}
WRITER = DEPLOY / "test/tools/guest/pooled_writer.py"
THREADS, PAUSE_SECONDS = 4, 0.02
# Long enough for the slowest program to recover.
OBSERVE_SECONDS = 15
HAPROXY = {"HAProxy": "", "HAProxy tuned": "inter 250ms rise 1 fall 1"}


@dataclass(frozen=True)
class Write:
    """One line of pooled_writer.py's output."""

    thread: int
    value: str
    started: float
    ended: float
    error: str | None


def read_writes(writer: Process) -> list[Write]:
    # The last line may be incomplete.
    return [Write(**json.loads(line)) for line in writer.log.read_text().splitlines()[:-1]]


def check_writing(writer: Process) -> None:
    latest = {write.thread: write.error for write in read_writes(writer)}
    if len(latest) < THREADS or any(latest.values()):
        raise Failure(f"{writer.name} does not write: {latest}")


def recovered(writes: list[Write], changed: float) -> float:
    """Returns when the last thread has a write acknowledged that is after `changed` and after all its failures."""

    def of_thread(thread: int) -> float:
        own = [write for write in writes if write.thread == thread]
        since = max([changed, *(write.ended for write in own if write.error)])
        return min((write.ended for write in own if write.ended > since), default=math.inf)

    return max(map(of_thread, range(THREADS)))


def longest_gap(writes: list[Write], start: float, end: float) -> float:
    times = sorted(write.ended for write in writes if not write.error and start < write.ended < end)
    return max(later - earlier for earlier, later in itertools.pairwise([start, *times, end]))


def start_haproxy(database: Database, client: Host, port: int, timing: str) -> Process:
    servers = "".join(
        f"server {host.name} {host.address}:{database.port} check on-marked-down shutdown-sessions {timing}\n"
        for host in database.testbed.hosts
    )
    file = WORK / f"haproxy-{port}.cfg"
    file.write_text(
        f"global\nmaxconn 1000\nlisten database\nbind 127.0.0.1:{port}\ntimeout connect 5s\ntimeout check 1s\n"
        f"timeout client 50s\ntimeout server 50s\n{database.haproxy_check}\n{servers}"
    )
    return database.lab.start(file.stem, client, "haproxy", "-db", "-f", file)


def one_round(database: Database, client: Host, urls: dict[str, str], figures: Figures) -> None:
    lab = database.lab

    def start_writer(name: str, url: str, threads: int) -> Process:
        return lab.start(f"writer-{name}", client, WRITER, url, f"--threads={threads}", f"--pause={PAUSE_SECONDS}")

    wait_until(database.primary)
    former = database.primary()
    pooled = {name: start_writer(name, url, THREADS) for name, url in urls.items()}
    # Their first acknowledged write is the role change.
    direct = [start_writer(h.name, database.url(h.address, database.port), 1) for h in database.testbed.others(former)]
    for writer in pooled.values():
        wait_until(partial(check_writing, writer))
    # HAProxy starts with every server up, and takes a check to find the replicas.
    time.sleep(3)

    start = random_moment()
    database.switch_over(former)
    sleep_until(start + OBSERVE_SECONDS)
    end = time.monotonic()
    lab.stop(*pooled.values(), *direct)

    accepted = [write.ended for writer in direct for write in read_writes(writer) if not write.error]
    if not accepted:
        raise Failure(f"no replica of {database.title} became the primary in {OBSERVE_SECONDS} s")
    changed = min(accepted)
    writes = {name: read_writes(writer) for name, writer in pooled.items()}
    event = f"{database.title} switches over"
    delays = {name: recovered(own, changed) - changed for name, own in writes.items()}
    figures.add(Figure(event, "from the role change until the pool writes (s)", at_most=1), delays)
    gaps = {name: longest_gap(own, start, end) for name, own in writes.items()}
    figures.add(Figure(event, "longest time without a write (s)"), gaps)


def measure(testbed: Testbed, figures: Figures, row: str, rounds: int) -> None:
    client = testbed.lab.add_host(f"{row}-app")
    testbed.start_agent(client)
    database = DATABASES[row](testbed)
    database.start()
    urls, proxies = {FAIRLEAD: database.url(database.cluster_ip, database.port)}, []
    for port, (name, timing) in enumerate(HAPROXY.items(), 9100):
        proxies.append(start_haproxy(database, client, port, timing))
        urls[name] = database.url("127.0.0.1", port)
    for _ in range(rounds):
        one_round(database, client, urls, figures)
    testbed.lab.stop(*proxies)
    database.stop()
    remove_node(testbed, client)
