#!/usr/bin/env python3
"""Tests failover and LoadBalancer addresses on three hosts, with real packets and the real programs. Needs root.

Every scenario runs in a sandbox of the host profiles (../hosts). The scenarios check outcomes and allow them plenty of
time; `make bench-failover` measures the speed.
"""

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
import scenarios  # noqa: E402, F401 - registers the scenarios


def prepare(cases):
    if any(name == "systemd" for name, _ in cases):
        container.debian_root()


if __name__ == "__main__":
    sys.exit(run.main(__doc__, jobs_per_cpu=1, prepare=prepare))
