"""The parts that the programs' command lines share."""

import argparse
import os
import shutil
import sys
from collections.abc import Collection, Sequence
from pathlib import Path


def main_module() -> str:
    """Returns the name that follows `python3 -m` in this program's command line."""
    spec = sys.modules["__main__"].__spec__
    return spec.name.removesuffix(".__main__") if spec else sys.argv[0]


def new_parser(description: str | None, epilog: str | None = None) -> argparse.ArgumentParser:
    formatter = argparse.RawDescriptionHelpFormatter
    return argparse.ArgumentParser(f"python3 -B -m {main_module()}", None, description, epilog, [], formatter)


def executable(text: str) -> Path:
    path = Path(text).resolve()
    if not path.is_file() or not os.access(path, os.X_OK):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return path


def list_of(choices: Collection[str], text: str) -> list[str]:
    if unknown := [name for name in text.split(",") if name not in choices]:
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(map(repr, unknown))}; choose from {', '.join(choices)}")
    return list(dict.fromkeys(text.split(",")))


def between(lowest: int, highest: int, text: str) -> int:
    if not text.isdecimal() or not lowest <= int(text) <= highest:
        raise argparse.ArgumentTypeError(f"must be an integer from {lowest} to {highest}")
    return int(text)


def seed_list(text: str) -> set[int]:
    """Parses seeds and ranges of them, such as `1-200,305`."""
    ranges = [part.partition("-") for part in text.split(",")]
    seeds = {seed for first, _, last in ranges for seed in range(int(first), int(last or first) + 1)}
    if not seeds:
        raise ValueError(text)
    return seeds


def require_root(parser: argparse.ArgumentParser) -> None:
    if os.geteuid() != 0:
        parser.error("run this as root: it creates namespaces")


def check_machine(parser: argparse.ArgumentParser, tools: Sequence[str], purpose: str) -> None:
    """Exits unless this machine can run a benchmark. `purpose` tells packages.sh what to install."""
    require_root(parser)
    if len(os.sched_getaffinity(0)) < 2:
        parser.error("this needs two cores")
    if missing := [tool for tool in (*tools, "ip") if not shutil.which(tool)]:
        parser.error(f"not installed: {', '.join(missing)}; run deploy/build/packages.sh run {purpose}")
