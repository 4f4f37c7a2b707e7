"""Clients with session affinity keep their endpoints through a pause of a host, and leave one that is dead."""

import time

from deploy.harness.case import differs
from deploy.harness.load import Connection, Sampler
from deploy.harness.objects import SERVICE_PORT
from deploy.test.failover.lab import scenario
from deploy.test.failover.scenarios.handoff import start
from deploy.test.failover.scenarios.pairs import BOTH_PROTOCOLS

PAUSES_SECONDS = (1, 3)
# Longer than any node waits for a host, so that a late move would show.
SETTLING_SECONDS = 7
# The host is dead after 5 s. A client repeats its SYN 7 s after the first, and next after 11 or 15 s.
RESCUE_SECONDS = 10


def backends(sampler, since=0):
    return {attempt.backend for attempt in sampler.attempts(since) if attempt.backend}


def answer_problems(samplers, since):
    return [f"{sampler.name} has no answer" for sampler in samplers if not backends(sampler, since)]


@scenario("affinity-pause", "a host that owns the addresses pauses, and then dies")
def affinity_pause(lab):
    start(lab)
    victim = lab.nodes[0]
    clients = [lab.add_host(f"client{number}", 100 + number) for number in range(1, 6)]
    spec = {"sessionAffinity": "ClientIP", "ports": BOTH_PROTOCOLS}
    preferred = {"fairlead.io/preferred-nodes": victim.name}
    lab.create_pool()
    cluster = lab.create_load_balancer(annotations=preferred, **spec)
    local = lab.create_load_balancer("local", annotations=preferred, externalTrafficPolicy="Local", **spec)
    targets = [(client, cluster[4], "TCP") for client in clients] + [(client, cluster[6], "UDP") for client in clients]
    targets += [(lab.client, local[6], "TCP"), (lab.client, local[4], "UDP")]
    samplers = [Sampler(client, address, SERVICE_PORT, protocol) for client, address, protocol in targets]
    lab.require("the sessions", lambda: answer_problems(samplers, 0))
    hit = [target for target, sampler in zip(targets, samplers, strict=True) if victim.name in backends(sampler)]
    lab.expect("each kind has a session on the host", differs({it[1:] for it in hit}, {it[1:] for it in targets}))

    for seconds in PAUSES_SECONDS:
        with lab.paused(victim):
            time.sleep(seconds)
        time.sleep(SETTLING_SECONDS)
        since = time.monotonic()
        lab.eventually(f"all are served after {seconds} s", lambda since=since: answer_problems(samplers, since))
        moved = [f"{sampler.name}: {backends(sampler)}" for sampler in samplers if len(backends(sampler)) > 1]
        lab.expect(f"a pause of {seconds} s moves nobody", moved)

    died_at = lab.cut(victim)
    # By then, the address has moved, and its new owner sends the SYN to the silent host.
    time.sleep(1)
    client, address, _ = hit[0]
    waiting = Connection(client, address, SERVICE_PORT, connect_seconds=RESCUE_SECONDS * (3 if lab.case.in_vm else 1))
    lab.expect("a client that waits gets another endpoint", differs(waiting.backend in (None, victim.name), False))
    lab.eventually("all leave a dead host", lambda: answer_problems(samplers, died_at + 1))
