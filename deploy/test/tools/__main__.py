"""Tests Fairlead's Kubernetes API with unmodified Helm, Traefik and others, and the recipes. Needs root.

Every scenario runs in a sandbox, which has no link to the machine's network.
"""

import shutil
import sys
from pathlib import Path

from deploy.harness.runner import Runner
from deploy.harness.system import DEPLOY
from deploy.test.tools import scenarios  # noqa: F401 - registers the scenarios
from deploy.test.tools.lab import PREPARATIONS, SUITE
from deploy.test.tools.programs import add_program

HERE = Path(__file__).resolve().parent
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
    """Fills the directory that each sandbox mounts as TOOLS_ROOT."""
    (directory / "bin").mkdir()
    for name, (pins, program) in PROGRAMS.items():
        add_program(directory, name, pins, program)
    for prepare in dict.fromkeys(PREPARATIONS[name] for name in selected if name in PREPARATIONS):
        prepare(directory)
    shutil.copytree(HERE / "chart", directory / "chart")
    shutil.copytree(HERE / "guest", directory / "guest")
    shutil.copytree(DEPLOY.parent / "docs", directory / "docs")


SUITE.prepare = collect_tools

if __name__ == "__main__":
    runner = Runner([SUITE], __doc__)
    runner.parse_arguments()
    sys.exit(runner.run())
