"""Tests `fairlead ui` in headless Chromium against three servers and three nodes. Needs root.

Every scenario runs in a sandbox, which has no link to the machine's network.
With `--screenshots DIR`, the scenarios save a picture of each page and state in DIR.
"""

import sys
from pathlib import Path

from deploy.harness.runner import Runner
from deploy.test.ui import appearance, scenarios  # noqa: F401 - registers the scenarios
from deploy.test.ui.lab import SUITE

if __name__ == "__main__":
    runner = Runner([SUITE], __doc__)
    runner.parser.add_argument("--screenshots", type=Path, metavar="DIR")
    if screenshots := runner.parse_arguments().screenshots:
        appearance.save_screenshots_in(screenshots)
    sys.exit(runner.run())
