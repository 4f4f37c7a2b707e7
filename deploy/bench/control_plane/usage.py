"""What processes have used, as the kernel counts it."""

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path

from lab import Process

MIB = 1024 * 1024


def _sum_field(processes: list[Process], file: str, name: str) -> int:
    texts = (Path(f"/proc/{process.child.pid}/{file}").read_text() for process in processes)
    return sum(int(value) for text in texts for value in re.findall(rf"^{name}:\s+(\d+)", text, re.MULTILINE))


def rss_mib(processes: list[Process]) -> float:
    return _sum_field(processes, "status", "VmRSS") / 1024


def anonymous_mib(processes: list[Process]) -> float:
    """Leaves out the program's own pages, which the kernel shares and can reclaim."""
    return _sum_field(processes, "status", "RssAnon") / 1024


def peak_rss_mib(processes: list[Process]) -> float:
    return _sum_field(processes, "status", "VmHWM") / 1024


def pss_mib(processes: list[Process]) -> float:
    """Unlike RSS, this counts a page only once if several of the processes map it."""
    return _sum_field(processes, "smaps_rollup", "Pss") / 1024


def written_bytes(processes: list[Process]) -> int:
    """Returns the bytes of files that were dirtied, in whole pages."""
    return _sum_field(processes, "io", "write_bytes")


def files(directory: Path) -> list[Path]:
    return [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]


def disk_mib(paths: Iterable[Path]) -> float:
    """Returns the space that is allocated to the files. A running process may delete some meanwhile."""
    blocks = 0
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            blocks += path.stat().st_blocks
    return blocks * 512 / MIB


def cpu_seconds_with_children(process: Process) -> float:
    """Includes the children that have exited, such as nft."""
    fields = Path(f"/proc/{process.child.pid}/stat").read_text().rpartition(")")[2].split()
    return process.cpu_seconds() + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def received_bytes(process: Process) -> int:
    """Returns what the process's host has received from the others, with all headers."""
    return int(Path(f"/proc/{process.child.pid}/net/dev").read_text().partition("eth0:")[2].split()[0])
