"""Puts programs from conda-forge into the directory that each sandbox mounts. This runs outside the sandboxes."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

CONDA = Path(__file__).resolve().parents[2] / "build/conda.sh"


def conda_prefix(pins: str) -> Path:
    """Installs the packages of deploy/build/conda/PINS.txt, once."""
    installed = subprocess.run([CONDA, pins], stdout=subprocess.PIPE, text=True, check=False)
    if installed.returncode != 0:
        sys.exit(f"run.py: could not install {pins}")
    return Path(installed.stdout.strip())


def add_program(directory: Path, name: str, pins: str, program: str) -> None:
    """Puts the packages' bin/PROGRAM into the sandboxes' PATH as `name`."""
    # Not a symbolic link, because the sandbox's mounts may cover the cache.
    source, target = conda_prefix(pins) / "bin" / program, directory / "bin" / name
    try:
        os.link(source, target)
    except OSError:
        shutil.copy(source, target)
