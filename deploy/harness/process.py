"""Programs that run in the background, each with a log in WORK."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Self

from deploy.harness.namespaces import WORK
from deploy.harness.system import SETUP_SECONDS, Failure, poll, wait_for

STOP_SECONDS = 60

_started: list["Process"] = []


class Process:
    """A command that can be started, ended and started again. Changes to `flags` apply to the next start.

    Both streams are appended to `log`, unless `stdout` is a file or subprocess.PIPE.
    """

    child: subprocess.Popen[bytes]

    def __init__(
        self, name: str, *command: object, stdin: Path = Path(os.devnull), stdout: Path | int | None = None
    ) -> None:
        self.name, self.command = name, command
        self.flags: list[object] = []
        self.log = WORK / f"{name}.log"
        self._stdin, self._stdout = stdin, stdout

    @property
    def pid(self) -> int:
        return self.child.pid

    @property
    def is_started(self) -> bool:
        """Whether it should be running: it was started, and has not been stopped, killed or waited for."""
        return self in _started

    @property
    def is_running(self) -> bool:
        return self.is_started and self.child.poll() is None

    def start(self, *extra_flags: object) -> Self:
        words = [str(word) for word in (*self.command, *self.flags, *extra_flags)]
        with contextlib.ExitStack() as files:
            stdin, log = files.enter_context(self._stdin.open("rb")), files.enter_context(self.log.open("ab"))
            stdout = files.enter_context(self._stdout.open("wb")) if isinstance(self._stdout, Path) else self._stdout
            self.child = subprocess.Popen(words, stdin=stdin, stdout=stdout or log, stderr=log)
        if not self.is_started:
            _started.append(self)
        return self

    def require_running(self) -> None:
        if (status := self.child.poll()) is not None:
            raise Failure(f"{self.name} exited by itself with {status}:\n{self.read_log()[-2000:]}")

    def read_log(self) -> str:
        return self.log.read_text(errors="replace")

    def send_signal(self, number: signal.Signals) -> None:
        self.child.send_signal(number)

    def freeze(self) -> None:
        """Sends SIGSTOP and waits until all threads have stopped. They can still answer just after the signal."""
        self.send_signal(signal.SIGSTOP)
        wait_for(f"{self.name} to stop", lambda: os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WNOHANG))

    def resume(self) -> None:
        self.send_signal(signal.SIGCONT)

    def wait(self, seconds: float = STOP_SECONDS) -> int:
        """Waits for an expected exit, and returns its status. A process that is late is killed."""
        if self.is_started:
            _started.remove(self)
        try:
            return self.child.wait(seconds)
        except subprocess.TimeoutExpired:
            self.child.kill()
            raise Failure(f"{self.name} did not exit in {seconds} s") from None

    def stop(self) -> None:
        stop(self)

    def kill(self) -> None:
        stop(self, number=signal.SIGKILL)


def stop(*processes: Process, number: signal.Signals = signal.SIGTERM) -> None:
    """Sends all of them the signal at once, and waits for them. They must have been running until now."""
    for process in processes:
        process.require_running()
    _end(list(processes), number)


def kill_all() -> None:
    _end(started_processes(), signal.SIGKILL)


def started_processes() -> list[Process]:
    """Returns the processes that should be running in these namespaces."""
    return list(_started)


def require_all_running() -> None:
    for process in started_processes():
        process.require_running()


def wait_until(attempt: Callable[[], object], seconds: float = SETUP_SECONDS) -> None:
    """Repeats `attempt` until it raises no Failure. Gives up at once if any process exits by itself."""

    def problem() -> Failure | None:
        require_all_running()
        try:
            attempt()
        except Failure as failure:
            return failure
        return None

    if failure := poll(problem, seconds):
        raise Failure(f"not ready after {seconds} s: {failure}") from failure


def _end(processes: list[Process], number: signal.Signals) -> None:
    for process in processes:
        process.send_signal(number)
    for process in processes:
        process.wait()
