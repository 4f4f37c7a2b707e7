"""What every benchmark does first: it checks its arguments, and moves into private namespaces."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from lab import BenchError, run

CONDA = Path(__file__).resolve().parents[2] / "build/conda.sh"
# Passes the work directory and the conda prefix into the namespaces, where nothing can be downloaded.
WORK, CONDA_PREFIX = "BENCH_WORK", "BENCH_CONDA_PREFIX"


def executable(text: str) -> Path:
    path = Path(text).resolve()
    if not path.is_file() or not os.access(path, os.X_OK):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return path


def list_of(choices: list[str], text: str) -> list[str]:
    if unknown := [name for name in text.split(",") if name not in choices]:
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(map(repr, unknown))}; choose from {', '.join(choices)}")
    return text.split(",")


def between(lowest: int, highest: int, text: str) -> int:
    if not text.isdecimal() or not lowest <= int(text) <= highest:
        raise argparse.ArgumentTypeError(f"must be an integer from {lowest} to {highest}")
    return int(text)


def check_machine(parser: argparse.ArgumentParser, tools: Sequence[str], purpose: str) -> None:
    """Exits unless this machine can run the benchmark. `purpose` tells packages.sh what to install."""
    if os.geteuid() != 0:
        parser.error("run this as root: it creates namespaces")
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this needs two cores")
    if missing := [tool for tool in (*tools, "ip", "setpriv", "unshare") if not shutil.which(tool)]:
        parser.error(f"not installed: {', '.join(missing)}; run deploy/build/packages.sh run {purpose}")


def conda_program(name: str) -> Path:
    """Returns a program from the packages that `launch` was asked to install."""
    return Path(os.environ[CONDA_PREFIX], "bin", name)


def launch(name: str, benchmark: Callable[[Path], None], conda: str | None = None) -> int:
    """Calls `benchmark` with a work directory in new namespaces, and returns the exit status.

    `conda` names packages in deploy/build/conda to install first.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if WORK not in os.environ or os.getpid() != 1:
            return _run_in_namespaces(conda)
        benchmark(Path(os.environ[WORK]))
    except BenchError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0


def _run_in_namespaces(conda: str | None) -> int:
    """Runs this program again as the first process of new namespaces. The kernel removes them when it exits."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("FAIRLEAD_", "OTEL_"))}
    environment["FAIRLEAD_MEMBER_CACHE"] = "off"
    if conda:
        environment[CONDA_PREFIX] = run(CONDA, conda).strip()
    with tempfile.TemporaryDirectory(prefix="fairlead-bench.", dir=os.environ.get("BENCH_DIR", "/var/tmp")) as work:
        command = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        command += [sys.executable, *sys.argv]
        return subprocess.run(command, env=environment | {WORK: work}, check=False).returncode
