"""Puts programs from conda-forge into the directory that each sandbox mounts. This runs outside the sandboxes."""

import os
import shutil
from pathlib import Path

from deploy.harness.downloads import conda_program


def add_program(directory: Path, name: str, pins: str, program: str) -> None:
    """Puts the packages' bin/PROGRAM into the sandboxes' PATH as `name`."""
    # Not a symbolic link, because the sandbox's mounts may cover the cache.
    source, target = conda_program(pins, program), directory / "bin" / name
    try:
        os.link(source, target)
    except OSError:
        shutil.copy(source, target)
