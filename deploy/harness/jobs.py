"""The kinds of job that a run consists of: a scenario in a sandbox or in a virtual machine, and a script."""

import json
import os
import signal
import sys
import traceback
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO

from deploy.harness import sandbox
from deploy.harness.case import Case, CaseResult, log_tails
from deploy.harness.suite import Suite
from deploy.harness.system import DEPLOY, Failure

CASE_SECONDS = 900
# Includes the time to boot.
VM_SECONDS = 1200
SCRIPT_LOG_LINES = 120
# The time in which a script that was told to stop must remove its hosts.
SCRIPT_CLEANUP_SECONDS = 120
# The exit status of timeout(1) when the time is up.
TIMED_OUT = 124


@dataclass
class Settings:
    """What all jobs of a run share."""

    binary: Path
    short: bool
    # Seconds for Fairlead to apply a change.
    timeout: int
    in_vm: bool
    # The options that a suite needs to register the same scenarios in a virtual machine.
    guest_flags: Sequence[str]
    # {suite: the tools that it has prepared}
    tools: dict[str, Path] = field(default_factory=dict)


@dataclass(kw_only=True, eq=False)
class Job(ABC):
    # SUITE/SCENARIO
    scenario: str
    # The data plane, or "" if the scenario chooses its own.
    mode: str = ""
    # Purposes for deploy/build/packages.sh.
    packages: Sequence[str] = ()
    cpus: float = 1
    # Jobs with the same lock run one after the other.
    lock: str | None = None
    # False if only a full run may choose it.
    is_sampled: bool = True

    @property
    def name(self) -> str:
        return f"{self.scenario}:{self.mode}" if self.mode else self.scenario

    @abstractmethod
    def start(self, settings: Settings, output: Path, cpu: int) -> int:
        """Starts a process that writes to `output`, and returns its id. No virtual machine is using `cpu`."""

    @abstractmethod
    def result(self, output: str, exit_code: int) -> CaseResult:
        """Interprets what the process has left."""

    def stop(self, pid: int) -> None:
        os.kill(pid, signal.SIGTERM)

    def result_of_one_check(self, check: str, problems: list[str]) -> CaseResult:
        case = Case(self.mode, short=False, in_vm=False, timeout=0)
        case.expect(check, problems)
        return case.result(self.scenario, {})


class SandboxJob(Job):
    """A scenario of a suite in one data plane."""

    def __init__(self, suite: Suite, name: str, mode: str) -> None:
        self.suite = suite
        self.name_in_suite = name
        self.definition = suite.scenarios[name]
        download = self.definition.download
        super().__init__(
            scenario=f"{suite.name}/{name}",
            mode=mode,
            packages=[*suite.packages, *self.definition.packages],
            cpus=suite.cpus,
            is_sampled=not download or download.is_pinned,
        )

    def start(self, settings: Settings, output: Path, cpu: int) -> int:
        tools = settings.tools.get(self.suite.name)
        download = self.definition.download
        if download:
            # A guest has no network, and uses what its host has fetched.
            tools = Path(os.environ["FAIRLEAD_DOWNLOAD"]) if settings.in_vm else download.fetch()
            if not tools:
                raise Failure(f"{download.description} could not be fetched")
        with output.open("w") as file:
            return sandbox.start(partial(self._run, settings, file), settings.binary, tools, CASE_SECONDS)

    def result(self, output: str, exit_code: int) -> CaseResult:
        if exit_code != 0 or not output:
            problem = f"its sandbox or kernel failed, or it took more than {CASE_SECONDS} s"
            return self.result_of_one_check("the case reports a result", [problem])
        result: CaseResult = json.loads(output)
        return result

    def _run(self, settings: Settings, output: IO[str]) -> None:
        """Runs inside the sandbox."""
        case = self.suite.case_type(self.mode, settings.short, settings.in_vm, settings.timeout)
        for step in (partial(self.definition.run, case), case.finish):
            try:
                step()
            except Failure as failure:
                case.expect("the scenario runs to its end", str(failure).splitlines())
            except Exception:  # noqa: BLE001 - reported with the case's other failures and logs
                case.expect("the scenario runs to its end", traceback.format_exc(limit=-4).splitlines())
        json.dump(case.result(self.scenario, log_tails() if case.failures else {}), output)
        output.flush()


class VmJob(SandboxJob):
    """Boots another kernel, in which the suite's `module` runs the scenario in a sandbox."""

    def __init__(self, suite: Suite, name: str, mode: str, module: str) -> None:
        super().__init__(suite, name, mode)
        self.module = module
        self.cpus = 1
        is_emulated = self.definition.vm_script == "qemu.sh"
        self.packages = [*self.packages, "qemu" if is_emulated else "vm"]
        # The development build of CI is too slow under emulation, and for a case that needs a whole CPU even outside.
        self.is_sampled &= not is_emulated and suite.cpus < 1

    def start(self, settings: Settings, output: Path, cpu: int) -> int:
        # The kernel and its processes take turns, and handing over between CPUs is slow.
        command = ["taskset", "--cpu-list", cpu, DEPLOY / "vm" / self.definition.vm_script]
        command += [*self.definition.vm_flags, "-m", "2G", "-t", VM_SECONDS, "-w", output.parent, "--"]
        if download := self.definition.download:
            fetched = download.fetch()
            if not fetched:
                raise Failure(f"{download.description} could not be fetched")
            command += ["env", f"FAIRLEAD_DOWNLOAD={fetched}"]
        # The guest starts in the same directory, where it finds the module.
        command += [sys.executable, "-B", "-m", self.module, settings.binary, "--in-vm", output]
        command += ["--only", self.name, f"--timeout={settings.timeout}", *settings.guest_flags]
        command += ["--short"] if settings.short else []
        return _spawn(command, {})


@dataclass(kw_only=True, eq=False)
class ScriptJob(Job):
    """A command that builds and removes its own hosts, and passes if it exits with 0."""

    # `{binary}` stands for the program under test.
    command: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    limit_seconds: float = 3600

    def start(self, settings: Settings, output: Path, cpu: int) -> int:
        command = [word.format(binary=settings.binary) for word in self.command]
        # It signals the whole process group, also for `stop`. A shell cleans up only after its command has ended.
        timeout = ["timeout", f"--kill-after={SCRIPT_CLEANUP_SECONDS}", self.limit_seconds]
        return _spawn([*timeout, *command], self.environment, output)

    def result(self, output: str, exit_code: int) -> CaseResult:
        problem = "it did not end in time" if exit_code == TIMED_OUT else f"it exited with {exit_code}"
        result = self.result_of_one_check("the script passes", [problem] if exit_code else [])
        if exit_code:
            result["logs"] = {self.command[0]: output.splitlines()[-SCRIPT_LOG_LINES:]}
        return result


def _spawn(command: Sequence[object], environment: Mapping[str, str], log: Path | None = None) -> int:
    """Starts a session. Unlike subprocess, this leaves the exit status for the scheduler to collect."""
    words = [str(word) for word in command]
    streams = [(os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)]
    if log:
        streams += [(os.POSIX_SPAWN_OPEN, stream, str(log), os.O_WRONLY | os.O_APPEND, 0) for stream in (1, 2)]
    # Python ignores SIGPIPE, and the pipelines of a script rely on it.
    return os.posix_spawnp(
        words[0], words, {**os.environ, **environment}, file_actions=streams, setsid=True, setsigdef=[signal.SIGPIPE]
    )
