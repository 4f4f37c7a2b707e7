"""Runs a function in namespaces of its own, with no link to the machine's network.

One of them is a PID namespace: when its first process exits, the kernel ends the others and frees every mount and
network namespace. Only the control groups of containers outlive that, and the supervisor removes them.
"""

import glob
import os
import signal
import sys
import traceback
from collections.abc import Callable
from pathlib import Path

from deploy.harness import system
from deploy.harness.system import Failure, libc, mount

# The directory for logs, state and configuration files. The function provides it, in a /run of its own.
WORK = Path("/run/test")

_PR_SET_PDEATHSIG = 1
_cgroup = ""


def start(body: Callable[[], None], seconds: float | None = None) -> int:
    """Returns the supervisor's process id. SIGTERM ends it, and it exits with 0 only if `body` has returned in time."""
    return _fork(lambda: _supervise(body, seconds), signal.SIGTERM)


def exit_on_signals() -> None:
    """Makes the signals that end a program unwind the stack, so that the caller of `start` can clean up."""
    numbers = [signal.SIGINT, signal.SIGTERM]
    is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    if not is_under_nohup:
        numbers.append(signal.SIGHUP)
    for number in numbers:
        signal.signal(number, lambda number, _: sys.exit(128 + number))


def cgroup() -> str:
    """Returns the control group for the containers in these namespaces."""
    return _cgroup


def _fork(function: Callable[[], int | None], signal_when_orphaned: signal.Signals) -> int:
    sys.stdout.flush()
    if pid := os.fork():
        return pid
    status = 1
    try:
        libc("prctl", _PR_SET_PDEATHSIG, int(signal_when_orphaned), 0, 0, 0)
        try:
            status = function() or 0
        finally:
            sys.stdout.flush()
    except Failure as failure:
        print(f"error: {failure}", file=sys.stderr)
    except Exception:  # noqa: BLE001 - a forked process must not return into its parent's code
        traceback.print_exc()
    finally:
        os._exit(status)


def _supervise(body: Callable[[], None], seconds: float | None) -> int:
    global _cgroup
    _cgroup = f"/fairlead-test-{os.getpid()}"
    ends = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD}
    os.setsid()
    signal.pthread_sigmask(signal.SIG_BLOCK, ends)
    libc("unshare", system.CLONE_NEWPID)
    first = _fork(lambda: _init(body), signal.SIGKILL)
    if seconds is None:
        signal.sigwait(ends)
    else:
        signal.sigtimedwait(ends, seconds)
    os.kill(first, signal.SIGKILL)
    _, status = os.waitpid(first, 0)
    for top in glob.glob(f"/sys/fs/cgroup{_cgroup}") + glob.glob(f"/sys/fs/cgroup/*{_cgroup}"):
        for directory, _directories, _files in os.walk(top, topdown=False):
            os.rmdir(directory)
    return int(status != 0)


def _init(body: Callable[[], None]) -> int:
    signal.pthread_sigmask(signal.SIG_SETMASK, set())
    libc("unshare", system.CLONE_NEWNS | system.CLONE_NEWNET | system.CLONE_NEWIPC | system.CLONE_NEWUTS)
    mount("none", "/", flags=system.MS_REC | system.MS_PRIVATE)
    mount("proc", "/proc", "proc")
    worker = _fork(body, signal.SIGKILL)
    # Container engines leave their monitors for the first process to reap.
    while (ended := os.wait())[0] != worker:
        pass
    return int(ended[1] != 0)
