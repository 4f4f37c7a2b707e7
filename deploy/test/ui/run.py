#!/usr/bin/env python3
"""Tests `fairlead ui` in headless Chromium against three servers and three nodes. Needs root.

Every scenario runs in a sandbox of the host profiles (../hosts), which has no link to the machine's network.
With `--screenshots DIR`, the scenarios save a picture of each page and state in DIR.
"""

import argparse
import os
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.dont_write_bytecode = True
# First, so that `run` is the host profiles' module and not this file.
sys.path.insert(0, str(HERE.parent / "hosts"))
# Last, so that `lab` and `scenarios` are this directory's. The lab extends `failover.lab`.
sys.path += [str(HERE.parent / "dns"), str(HERE.parent / "failover"), str(HERE.parent)]

import appearance  # noqa: E402
import scenario_runner  # noqa: E402
import scenarios  # noqa: E402, F401 - registers the scenarios
from lab import SCENARIOS  # noqa: E402


def main():
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--screenshots", type=Path, metavar="DIR")
    own, others = parser.parse_known_args()
    if own.screenshots:
        appearance.save_screenshots_in(own.screenshots)
    # A browser and a cluster keep a CPU busy. A later --jobs overrides this one.
    sys.argv[1:] = [f"--jobs={min(os.cpu_count(), 8)}", *others]
    return scenario_runner.main(__doc__, SCENARIOS, lambda directory, _: (directory / "bin").mkdir())


if __name__ == "__main__":
    sys.exit(main())
