"""Programs from conda-forge, PyPI and other Debian releases. The first call for each must be outside the namespaces."""

import functools
import os
import subprocess
import sys
from pathlib import Path

from deploy.harness.system import DEPLOY

ENGINE_PACKAGES = ("docker.io", "docker-cli", "podman", "netavark", "runc")


@functools.cache
def conda_prefix(pins: str) -> Path:
    """Installs the packages of deploy/build/conda/PINS.txt, once."""
    return _fetch("conda.sh", pins) or sys.exit(f"error: could not install {pins}")


@functools.cache
def python_prefix(pins: str) -> Path:
    """Installs the packages of deploy/build/PINS.txt, once."""
    return (_fetch("venv.sh", pins) or sys.exit(f"error: could not install {pins}")).parent


@functools.cache
def released_prefix(version: str) -> Path:
    """Builds a release of Fairlead as bin/fairlead-VERSION, once."""
    releases = (DEPLOY.parent / "cli/tests/compatibility/releases.txt").read_text().splitlines()
    commit = next(line.split()[1] for line in releases if line.startswith(f"{version} "))
    programs = Path(os.environ.get("CARGO_TARGET_DIR", DEPLOY.parent / "target")).absolute() / "released/bin"
    programs.mkdir(parents=True, exist_ok=True)
    build = [DEPLOY / "build/version.sh", "earlier", "dev", programs / f"fairlead-{version}", commit]
    subprocess.run([str(argument) for argument in build], check=True)
    return programs.parent


def conda_program(pins: str, name: str) -> Path:
    return conda_prefix(pins) / "bin" / name


@functools.cache
def debian_engines(suite: str) -> Path | None:
    """Returns the container engines of a Debian release, as the tools of a sandbox."""
    return _fetch("unpack-suite.sh", "engines", suite, *ENGINE_PACKAGES)


@functools.cache
def debian_nft(suite: str) -> Path | None:
    """Returns the nft of a Debian release, as the tools of a sandbox."""
    if not (directory := _fetch("newer-nft.sh", suite)):
        return None
    print(f"Debian {suite}: {subprocess.check_output([directory / 'nft', '--version'], text=True).strip()}")
    return directory.parent


def _fetch(script: str, *arguments: str) -> Path | None:
    """Returns the directory that a script in deploy/build prints, or None if it fails."""
    done = subprocess.run([DEPLOY / "build" / script, *arguments], stdout=subprocess.PIPE, text=True, check=False)
    return Path(done.stdout.strip()) if done.returncode == 0 else None
