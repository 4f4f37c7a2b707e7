#!/usr/bin/env python3
"""Tests Fairlead's Kubernetes API with unmodified Helm, Traefik, kubectl, kube-proxy and others. Needs root.

Every scenario runs in a sandbox of the host profiles (../hosts), which has no link to the machine's network.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.dont_write_bytecode = True
# First, so that `run` is the host profiles' module and not this file.
sys.path.insert(0, str(HERE.parent / "hosts"))
# Last, so that `lab` and `scenarios` are this directory's.
sys.path.append(str(HERE.parent / "dns"))

import scenario_runner  # noqa: E402
import scenarios  # noqa: E402, F401 - registers the scenarios
from lab import SCENARIOS  # noqa: E402
from run import DEPLOY  # noqa: E402

# {name in the sandbox: (pin file in deploy/build/conda, program)}
PROGRAMS = {
    "coredns": ("coredns", "coredns"),
    "helm-3": ("helm-3", "helm"),
    "helm-4": ("helm-4", "helm"),
    "kube-controller-manager": ("kubernetes", "kube-controller-manager"),
    "kube-proxy": ("kubernetes", "kube-proxy"),
    "kubectl": ("kubectl", "kubectl"),
    "traefik": ("traefik", "traefik"),
}


def collect_tools(directory):
    """Fills the directory that each sandbox mounts as `lab.TOOLS_ROOT`."""
    (directory / "bin").mkdir()
    for name, (pins, program) in PROGRAMS.items():
        installed = subprocess.run([DEPLOY / "build/conda.sh", pins], stdout=subprocess.PIPE, text=True, check=False)
        if installed.returncode != 0:
            sys.exit(f"run.py: could not install {name}")
        # Not a symbolic link, because the sandbox's mounts may cover the cache.
        source, target = Path(installed.stdout.strip(), "bin", program), directory / "bin" / name
        try:
            os.link(source, target)
        except OSError:
            shutil.copy(source, target)
    shutil.copytree(HERE / "chart", directory / "chart")
    shutil.copy(DEPLOY.parent / "docs/tools.md", directory)


if __name__ == "__main__":
    sys.exit(scenario_runner.main(__doc__, SCENARIOS, collect_tools))
