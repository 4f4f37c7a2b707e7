"""One to three random faults at once, on three to five nodes with three servers.

A seed decides the data plane, the networks, the Service, its first owner, the leader and the faults (see `model`).
`trial` runs it. A third of the seeds have harmless disturbances instead of faults, and `disturbed_trial` runs those.
The seeds of `cover` combine features instead of faults, and `feature_trial` runs them.
"""

import atexit
import functools
import os
import shutil
import tempfile
import time
from pathlib import Path

from deploy.harness.case import catching
from deploy.harness.namespaces import WORK
from deploy.harness.objects import DEFAULT_NAMESPACE
from deploy.harness.suite import Scenario
from deploy.test.failover import cover, model
from deploy.test.failover.disturbed_trial import DisturbedTrial
from deploy.test.failover.feature_trial import FeatureTrial
from deploy.test.failover.lab import BACKEND_PORT, SUITE, Lab
from deploy.test.failover.trial import Trial, timestamp

NAME = "random-faults"
SEEDS_WITH_PRIORITIES = (1009, 1030, 1039, 1042, 1054, 1059)
DEFAULT_SEEDS = (*range(1, 21), *SEEDS_WITH_PRIORITIES, *model.SEEDS_WITH_STARVATION[:4])
SHORT_SEEDS = (1, 2, 3, 4, 10, 20)
# So many seeds fit into the time limit of one case, even if they fail.
BATCH = 10


def plan_of(seed):
    return cover.rows().get(seed) or model.plan(seed)


def trial_of(lab, plan, number):
    if isinstance(plan, cover.Row):
        return FeatureTrial(lab, plan, number)
    return (DisturbedTrial if plan.is_disturbed else Trial)(lab, plan, number)


def start_cluster(lab, plan):
    lab.add_host("newcomer", 101)
    if plan.network == model.PUBLIC:
        lab.add_public_network()
    is_pair = len(lab.nodes) == 2
    lab.start(server_hosts=[lab.nodes[0].host] if is_pair else None)
    lab.keep_backends()
    for service in ("web", "headless"):
        lab.cluster.api(f"{DEFAULT_NAMESPACE}/services/{service}", method="DELETE")
    for node in lab.nodes:
        lab.cluster.cli("label", "node", node.name, f"name={node.name}")


def run_seeds(case, seeds):
    """Runs the seeds that have the case's data plane. A cluster serves until a seed fails or needs another shape."""
    plans = [plan for plan in sorted(map(plan_of, seeds), key=lambda plan: plan.shape) if plan.mode == case.mode]
    case.expect("a seed has this data plane", [] if plans else [f"none of {seeds} has"])
    lab, shape, failures = None, None, []
    for number, plan in enumerate(plans, 1):
        if plan.shape != shape:
            if lab:
                lab.remove()
            lab = Lab(case, len(plan.nodes), range(BACKEND_PORT, BACKEND_PORT + len(plans) + 1))
            if problems := catching(functools.partial(start_cluster, lab, plan)):
                failures.append((f"a cluster starts for seeds {[p.seed for p in plans[number - 1 :]]}", problems))
                break
        trial = trial_of(lab, plan, number)
        started = time.monotonic()
        trial.run()
        notes = [f"{time.monotonic() - started:.0f} s", *trial.notes]
        if trial.failures:
            notes.append(f"logs in {keep_logs(trial)}")
        print(f"{'FAILED' if trial.failures else 'ok':6} seed {plan.seed} ({', '.join(notes)}): {plan}", flush=True)
        failures += [(f"seed {plan.seed}: {name}", [str(plan), *problems]) for name, problems in trial.failures]
        shape = None if trial.failures else plan.shape
    # Only now, because a case that has failed waits less for the product.
    case.failures += [{"check": name, "details": problems} for name, problems in failures]
    # The report need not show the logs of a seed that passed, and the others were kept.
    if lab and shape:
        lab.remove()


@functools.cache
def open_log_directory():
    """Returns a new directory and its descriptor. The first call cannot be in a sandbox, whose /tmp is private."""
    path = tempfile.mkdtemp(prefix="fairlead-random-faults-")
    atexit.register(lambda: os.listdir(path) or os.rmdir(path))
    return path, os.open(path, os.O_RDONLY)


def keep_logs(trial):
    """Copies the cluster's logs and each client's attempts out of the sandbox, and returns their directory."""
    path, descriptor = open_log_directory()
    target = Path(f"/proc/self/fd/{descriptor}", trial.name)
    target.mkdir()
    for log in WORK.glob("*.log"):
        shutil.copyfile(log, target / log.name)
    for client, sampler in trial.samplers.items():
        lines = (f"{timestamp(a.started)} {a.backend or a.error}\n" for a in sampler.attempts())
        (target / f"requests-{client}.log").write_text("".join(lines))
    return f"{path}/{trial.name}"


def register_batches(seeds):
    """Registers cases that together run `seeds`, each with few shapes so that it starts few clusters."""
    plans = sorted(map(plan_of, seeds), key=lambda plan: (plan.shape, plan.seed))
    by_mode = {mode: [plan.seed for plan in plans if plan.mode == mode] for mode in model.MODES}
    for first in range(0, max(map(len, by_mode.values())), BATCH):
        batch = {mode: own[first : first + BATCH] for mode, own in by_mode.items()}
        excluded = {mode: "no seed has this data plane" for mode in batch if not batch[mode]}
        name = f"{NAME}-{first // BATCH + 1}"
        chosen = [seed for own in batch.values() for seed in own]
        run = functools.partial(run_seeds, seeds=chosen)
        SUITE.scenarios[name] = Scenario("a batch of seeds", run, excluded=excluded)


def random_faults(case):
    run_seeds(case, SHORT_SEEDS if case.short else DEFAULT_SEEDS)


SUITE.scenarios[NAME] = Scenario("seeded combinations of faults, judged by a model", random_faults)
for row in cover.rows().values():
    other_modes = {mode: "the seed has another data plane" for mode in model.MODES if mode != row.mode}
    run_row = functools.partial(run_seeds, seeds=[row.seed])
    SUITE.scenarios[f"{NAME}-{row.seed}"] = Scenario(str(row), run_row, excluded=other_modes)
