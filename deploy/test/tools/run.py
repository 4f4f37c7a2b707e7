#!/usr/bin/env python3
"""Tests Fairlead's Kubernetes API with unmodified Helm, Traefik and others, and the recipes. Needs root.

Every scenario runs in a sandbox of the host profiles (../hosts), which has no link to the machine's network.
"""

import shutil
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
from lab import PREPARATIONS, SCENARIOS, SLOW  # noqa: E402
from programs import add_program  # noqa: E402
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


def collect_tools(directory: Path, selected: list[str]) -> None:
    """Fills the directory that each sandbox mounts as `lab.TOOLS_ROOT`."""
    directory.chmod(0o755)
    (directory / "bin").mkdir()
    for name, (pins, program) in PROGRAMS.items():
        add_program(directory, name, pins, program)
    for prepare in dict.fromkeys(PREPARATIONS[name] for name in selected if name in PREPARATIONS):
        prepare(directory)
    shutil.copytree(HERE / "chart", directory / "chart")
    shutil.copytree(HERE / "guest", directory / "guest")
    shutil.copytree(DEPLOY.parent / "docs", directory / "docs")


if __name__ == "__main__":
    sys.exit(scenario_runner.main(__doc__, SCENARIOS, collect_tools, SLOW))
