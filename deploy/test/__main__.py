"""Runs the scenarios of all suites and the test scripts, and prints one table. Needs root.

`make test-all` runs everything, and `make test-core` what CI does.
"""

import importlib
import sys

from deploy.harness.runner import Runner
from deploy.test.scripts import SCRIPTS

NAMES = ("dns", "failover", "hosts", "tools", "ui")
SUITES = [importlib.import_module(f"deploy.test.{name}.__main__").SUITE for name in NAMES]

if __name__ == "__main__":
    runner = Runner(SUITES, __doc__, SCRIPTS)
    runner.parse_arguments()
    sys.exit(runner.run())
