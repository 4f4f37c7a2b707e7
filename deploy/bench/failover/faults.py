"""One trial for each kind of failure. Fairlead and the programs that it is compared with suffer the same event."""

import itertools
import math
import random
import time
from collections.abc import Callable
from functools import partial

from deploy.bench.failover.competitors import Keepalived, haproxy
from deploy.bench.failover.testbed import CLUSTER_IP, PUBLIC_IP, Target, Testbed
from deploy.bench.lib.figures import FAIRLEAD, Figure, Figures
from deploy.harness.load import Attempt, BusyConnections

# A healthy connection takes a millisecond, and the quickest retry of any program comes after 300 ms.
RETRY_SECONDS = 0.2
# A connection that takes this long has waited for the timer that repeats a SYN.
SLOW_SECONDS = 0.9
# Long enough for the slowest program to recover.
LINK_SECONDS, KILL_SECONDS, OWNER_SECONDS, MOVE_SECONDS = 14, 8, 7, 3
PAUSES = (0.5, 1, 3)
# Connections that are open through each program during a pause.
HELD = 10

Results = dict[str, list[Attempt]]


def failed(results: Results) -> dict[str, float]:
    return {name: len(failures(attempts)) for name, attempts in results.items()}


def slow_per_thousand(results: Results) -> dict[str, float]:
    def count(attempts: list[Attempt]) -> int:
        return sum(attempt.ended - attempt.started >= SLOW_SECONDS for attempt in attempts)

    return {name: 1000 * count(attempts) / len(attempts) for name, attempts in results.items()}


def last_opened(results: Results, since: float, select: Callable[[list[Attempt]], list[Attempt]]) -> dict[str, float]:
    """Returns how long after `since` the last selected connection was opened."""
    return {name: max([0, *(a.started - since for a in select(attempts))]) for name, attempts in results.items()}


def failures(attempts: list[Attempt]) -> list[Attempt]:
    return [attempt for attempt in attempts if attempt.error]


def failed_or_retried(attempts: list[Attempt]) -> list[Attempt]:
    """A retried connection ends long after a later one. A stall of the machine, in contrast, delays them all."""
    selected, first_later_end = [], math.inf
    for attempt in sorted(attempts, key=lambda attempt: attempt.started, reverse=True):
        if attempt.error or attempt.ended - first_later_end > RETRY_SECONDS:
            selected.append(attempt)
        first_later_end = min(first_later_end, attempt.ended)
    return selected


def gap(results: Results, end: float) -> dict[str, float]:
    """Returns the longest time before `end` in which no connection got its answer."""

    def longest(attempts: list[Attempt]) -> float:
        times = sorted(attempt.ended for attempt in attempts if attempt.backend and attempt.ended < end)
        return max(later - earlier for earlier, later in itertools.pairwise([*times, end]))

    return {name: longest(attempts) for name, attempts in results.items()}


def sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))


def random_moment() -> float:
    """Waits for a random phase of the programs' timers, and returns the time."""
    time.sleep(random.uniform(0, 2))
    return time.monotonic()


def link_down(testbed: Testbed, figures: Figures, leads: bool) -> None:
    client, other, victim = testbed.hosts
    testbed.move_leader(victim if leads else other)
    with haproxy(testbed, client) as peers, testbed.load({FAIRLEAD: Target(client, CLUSTER_IP, 80)} | peers) as results:
        cut = random_moment()
        testbed.set_link(victim, up=False)
        in_dns = math.inf
        while time.monotonic() < cut + LINK_SECONDS:
            if testbed.has_left_dns(victim):
                in_dns = time.monotonic() - cut
                break
            time.sleep(0.02)
        sleep_until(cut + LINK_SECONDS)
    testbed.set_link(victim, up=True)
    event = "backend host's link goes down" + (", with the leader" if leads else "")
    chosen = last_opened(results, cut, failed_or_retried)
    figures.add(Figure(event, "failed connections", 0, at_most=0), failed(results))
    # No load balancer can save a request that the host had accepted when it died.
    in_flight = sum(attempt.connected for attempt in failures(results[FAIRLEAD]))
    figures.add(Figure(event, "of them, established before", 0), {FAIRLEAD: in_flight})
    figures.add(Figure(event, "chosen for (s)", at_most=1), chosen)
    figures.add(Figure(event, "in DNS for (s)", at_most=3), {FAIRLEAD: in_dns})
    testbed.wait_until_healthy()


def process_killed(testbed: Testbed, figures: Figures) -> None:
    client, _, victim = testbed.hosts
    with haproxy(testbed, client) as peers, testbed.load({FAIRLEAD: Target(client, CLUSTER_IP, 80)} | peers) as results:
        killed = random_moment()
        testbed.lab.stop(testbed.backends[victim], kill=True)
        sleep_until(killed + KILL_SECONDS)
    testbed.backends[victim].start()
    event = "backend process is killed"
    figures.add(Figure(event, "last failure after (s)", at_most=1), last_opened(results, killed, failures))
    figures.add(Figure(event, "failed connections", 0), failed(results))
    # No load balancer can save a request that the process had accepted when it died.
    refused = {name: [a for a in attempts if not a.connected] for name, attempts in results.items()}
    figures.add(Figure(event, "of them, in connect()", 0, at_most=0), {FAIRLEAD: failed(refused)[FAIRLEAD]})
    figures.add(Figure(event, "took a second, of 1,000", at_most=1), slow_per_thousand(results))
    testbed.wait_until_healthy()


def owner_dies(testbed: Testbed, figures: Figures, leads: bool) -> None:
    owner = testbed.owner()
    testbed.move_leader(owner if leads else testbed.others(owner)[0])
    keepalived = Keepalived(testbed, owner)
    with testbed.load({FAIRLEAD: Target(testbed.client, PUBLIC_IP, 80)} | keepalived.targets) as results:
        end = random_moment() + OWNER_SECONDS
        testbed.set_link(owner, up=False)
        sleep_until(end)
    keepalived.stop()
    testbed.set_link(owner, up=True)
    event = "address owner dies" + (", with the leader" if leads else "")
    gaps = gap(results, end)
    # The target applies to the first program after Fairlead.
    figures.add(Figure(event, "gap (s)", ratio_at_most=1.0), {"keepalived tuned": gaps["keepalived tuned"]} | gaps)
    figures.add(Figure(event, "failed connections", 0), failed(results))
    testbed.wait_until_healthy()


def owner_pauses(testbed: Testbed, figures: Figures) -> None:
    for seconds in PAUSES:
        owner = testbed.owner()
        keepalived = Keepalived(testbed, owner)
        targets = {FAIRLEAD: Target(testbed.client, PUBLIC_IP, 80)} | keepalived.targets
        held = {name: BusyConnections(to.client, to.address, to.port, HELD) for name, to in targets.items()}
        with testbed.load(targets) as results:
            end = random_moment() + seconds + MOVE_SECONDS
            testbed.pause(owner, seconds, keepalived.process(owner))
            sleep_until(end)
        cut: dict[str, float] = {name: len(connections.stop()) for name, connections in held.items()}
        keepalived.stop()
        event = f"address owner pauses for {seconds} s"
        figures.add(Figure(event, f"connections cut, of {HELD}", 0, at_most=0), cut)
        figures.add(Figure(event, "gap (s)"), gap(results, end))
        testbed.wait_until_healthy()


def planned_move(testbed: Testbed, figures: Figures) -> None:
    owner = testbed.owner()
    keepalived = Keepalived(testbed, owner)
    with testbed.load({FAIRLEAD: Target(testbed.client, PUBLIC_IP, 80)} | keepalived.targets) as results:
        random_moment()
        testbed.cluster.cli("drain", "node", owner.name, "--grace", "2s")
        keepalived.stop(owner)
        end = time.monotonic() + MOVE_SECONDS
        sleep_until(end)
    keepalived.stop()
    testbed.cluster.cli("drain", "node", owner.name, "--undo")
    figures.add(Figure("planned move", "failed connections", 0, at_most=0), failed(results))
    figures.add(Figure("planned move", "gap (s)"), gap(results, end))
    testbed.wait_until_healthy()


TRIALS: dict[str, Callable[[Testbed, Figures], None]] = {
    "link": partial(link_down, leads=False),
    "link-leader": partial(link_down, leads=True),
    "kill": process_killed,
    "owner": partial(owner_dies, leads=False),
    "owner-leader": partial(owner_dies, leads=True),
    "pause": owner_pauses,
    "move": planned_move,
}
