#!/usr/bin/env python3
"""Tests Fairlead's DNS with real resolvers, proxies and container engines. Needs root.

Every scenario runs in a sandbox of the host profiles (../hosts), with its own network, /etc and upstream name server.
"""

import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.dont_write_bytecode = True
# First, so that `run` is the host profiles' module and not this file.
sys.path.insert(0, str(HERE.parent / "hosts"))

import scenario_runner  # noqa: E402
import scenarios  # noqa: E402, F401 - registers the scenarios
from lab import SCENARIOS  # noqa: E402
from run import DEPLOY  # noqa: E402


def build_tools(directory, _scenarios):
    """Fills the directory that each sandbox mounts as `lab.TOOLS_ROOT`."""
    directory.chmod(0o755)
    (directory / "bin").mkdir()
    for library, compiler in (("glibc", ["gcc"]), ("musl", ["musl-gcc", "-static"])):
        program = directory / f"bin/lookup-{library}"
        subprocess.run([*compiler, "-Wall", "-Werror", "-o", program, HERE / "lookup.c"], check=True)
    shutil.copy(HERE / "systemctl.sh", directory)
    resolved = subprocess.check_output([DEPLOY / "build/resolved.sh"], text=True).strip()
    shutil.copytree(resolved, directory / "resolved", symlinks=True)


if __name__ == "__main__":
    sys.exit(scenario_runner.main(__doc__, SCENARIOS, build_tools))
