"""Tests Fairlead's DNS with real resolvers, proxies and container engines. Needs root.

Every scenario runs in a sandbox, with its own network, /etc and upstream name server.
"""

import shutil
import subprocess
import sys
from pathlib import Path

from deploy.harness.runner import Runner
from deploy.harness.system import DEPLOY
from deploy.test.dns import scenarios  # noqa: F401 - registers the scenarios
from deploy.test.dns.lab import SUITE

HERE = Path(__file__).resolve().parent
UNPACKED = {
    # systemd-resolved needs libsystemd-shared in exactly its own version.
    "resolved": ["systemd-resolved", "libsystemd-shared"],
    "host-programs": ["network-manager", "libnss-resolve", "facter", "postfix"],
}


def build_tools(directory, _scenarios):
    """Fills the directory that each sandbox mounts as TOOLS_ROOT."""
    (directory / "bin").mkdir()
    for library, compiler in (("glibc", ["gcc"]), ("musl", ["musl-gcc", "-static"])):
        program = directory / f"bin/lookup-{library}"
        subprocess.run([*compiler, "-Wall", "-Werror", "-o", program, HERE / "lookup.c"], check=True)
    shutil.copy(HERE / "systemctl.sh", directory)
    for name, packages in UNPACKED.items():
        root = subprocess.check_output([DEPLOY / "build/unpack.sh", *packages], text=True).strip()
        shutil.copytree(root, directory / name, symlinks=True)


SUITE.prepare = build_tools

if __name__ == "__main__":
    runner = Runner([SUITE], __doc__)
    runner.parse_arguments()
    sys.exit(runner.run())
