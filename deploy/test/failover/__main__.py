"""Tests failover and LoadBalancer addresses on a few hosts, with real packets and the real programs. Needs root.

Every scenario runs in a sandbox. The scenarios check outcomes and allow them plenty of
time; `make bench-failover` measures the speed.

`--seeds 1-200,305` runs only the scenario random-faults, with these seeds. Many seeds share a cluster, and `--jobs`
clusters run side by side. The logs of a seed that fails are kept in a directory that the output names.
"""

import sys

from deploy.harness.arguments import seed_list
from deploy.harness.runner import Runner
from deploy.test.failover import container
from deploy.test.failover.lab import SUITE
from deploy.test.failover.scenarios import random_faults  # the package registers the scenarios


def prepare(_directory, names):
    if any(name.startswith("systemd") for name in names):
        container.debian_root()
    if any(name.startswith(random_faults.NAME) for name in names):
        random_faults.open_log_directory()


SUITE.prepare = prepare

if __name__ == "__main__":
    runner = Runner([SUITE], __doc__)
    runner.parser.add_argument("--seeds", type=seed_list, metavar="FIRST-LAST,...")
    if seeds := runner.parse_arguments().seeds:
        SUITE.scenarios.clear()
        runner.arguments.only = runner.arguments.only or "*"
        random_faults.register_batches(seeds)
        runner.guest_flags.append("--seeds=" + ",".join(map(str, seeds)))
    sys.exit(runner.run())
