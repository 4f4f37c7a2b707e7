#!/usr/bin/env python3
"""Tests failover and LoadBalancer addresses on a few hosts, with real packets and the real programs. Needs root.

Every scenario runs in a sandbox of the host profiles (../hosts). The scenarios check outcomes and allow them plenty of
time; `make bench-failover` measures the speed.

`--seeds 1-200,305` runs only the scenario random-faults, with these seeds. Many seeds share a cluster, and `--jobs`
clusters run side by side. The logs of a seed that fails are kept in a directory that the output names.
"""

import argparse
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.dont_write_bytecode = True
# `run` must be the host profiles' module, while `lab` and `scenarios` must be those of this directory.
sys.path.insert(0, str(HERE.parent / "hosts"))
sys.path.append(str(HERE.parent / "dns"))

import run  # noqa: E402
from catalog import PROFILES  # noqa: E402

# The scenarios take the place of the host profiles.
PROFILES.clear()

import container  # noqa: E402
from scenarios import random_faults  # noqa: E402 - the package registers the scenarios


def prepare(cases):
    if any(name == "systemd" for name, _ in cases):
        container.debian_root()
    if any(name.startswith(random_faults.NAME) for name, _ in cases):
        random_faults.open_log_directory()


def seed_list(text):
    ranges = [part.partition("-") for part in text.split(",")]
    seeds = {seed for first, _, last in ranges for seed in range(int(first), int(last or first) + 1)}
    if not seeds:
        raise ValueError(text)
    return seeds


def apply_seeds_option():
    """Handles --seeds, and leaves the other arguments to the host profiles' runner."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--seeds", type=seed_list)
    arguments, sys.argv[1:] = parser.parse_known_args()
    if arguments.seeds:
        PROFILES.clear()
        random_faults.register_batches(arguments.seeds)


if __name__ == "__main__":
    apply_seeds_option()
    sys.exit(run.main(__doc__, jobs_per_cpu=1, prepare=prepare))
