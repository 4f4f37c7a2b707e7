"""Commands, polling and the system calls that Python 3.11 does not wrap."""

import ctypes
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

DEPLOY = Path(__file__).resolve().parents[1]
CLONE_NEWNS = 0x00020000
CLONE_NEWUTS = 0x04000000
CLONE_NEWIPC = 0x08000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
MS_BIND, MS_REC, MS_PRIVATE, MS_SHARED = 0x1000, 0x4000, 0x40000, 0x100000
COMMAND_SECONDS = 180
SETUP_SECONDS = 120

T = TypeVar("T")
_libc = ctypes.CDLL(None, use_errno=True)


class Failure(Exception):
    """A step failed, and the rest of the scenario or benchmark depends on it."""


class Result(subprocess.CompletedProcess[str]):
    @property
    def output(self) -> str:
        """Both streams."""
        return (self.stdout + self.stderr).strip()


def libc(function: str, *arguments: object) -> None:
    if getattr(_libc, function)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{function}{arguments}: {os.strerror(number)}")


def mount(source: str, target: str | Path, kind: str = "", flags: int = 0, options: str = "") -> None:
    libc("mount", os.fsencode(source), os.fsencode(target), kind.encode(), flags, options.encode())


def run(*command: object, stdin: str = "", check: bool = True, seconds: float = COMMAND_SECONDS) -> Result:
    """Runs a command to its end. With `check`, it must exit with 0."""
    words = [str(word) for word in command]
    try:
        done = subprocess.run(words, input=stdin, capture_output=True, encoding="utf-8", timeout=seconds, check=False)
    except subprocess.TimeoutExpired:
        raise Failure(f"`{' '.join(words)}` did not end in {seconds} s") from None
    except OSError as error:
        raise Failure(f"`{' '.join(words)}` did not start: {error}") from error
    result = Result(words, done.returncode, done.stdout, done.stderr)
    if check and result.returncode != 0:
        raise Failure(f"`{' '.join(words)}` exited with {result.returncode}:\n{result.output[-4000:]}")
    return result


def poll(problem: Callable[[], T], seconds: float) -> T:
    """Calls `problem` until it returns nothing or the time is up, and returns its last result."""
    deadline = time.monotonic() + seconds
    pause = 0.1
    while (found := problem()) and time.monotonic() < deadline:
        time.sleep(pause)
        pause = min(pause * 1.5, 1)
    return found


def wait_for(what: str, condition: Callable[[], object], seconds: float = SETUP_SECONDS) -> None:
    """Waits for a step of the set-up."""
    if poll(lambda: not condition(), seconds):
        raise Failure(f"timed out after {seconds} s waiting for {what}")
