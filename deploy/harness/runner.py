"""The command line of one suite or of several. It selects the jobs, prepares and runs them, and prints one table."""

import argparse
import contextlib
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from deploy.harness import namespaces, report, scheduler, selection
from deploy.harness.arguments import between, executable, list_of, main_module, new_parser, require_root
from deploy.harness.jobs import Job, SandboxJob, Settings, VmJob
from deploy.harness.record import Record
from deploy.harness.suite import MODES, Suite
from deploy.harness.system import DEPLOY, mount


class Runner:
    """A suite can add options to `parser` before it calls `parse_arguments`, and then `run`."""

    def __init__(self, suites: Sequence[Suite], description: str | None, scripts: Sequence[Job] = ()) -> None:
        self.suites = suites
        self.scripts = scripts
        self.arguments = argparse.Namespace()
        # A suite's own options, as far as the cases in a virtual machine need them.
        self.guest_flags: list[str] = []
        # The jobs that cannot run, with the reason.
        self._excluded: dict[Job, str] = {}
        self.parser = new_parser(description)
        add = self.parser.add_argument
        add("binary", type=executable, help="the fairlead binary")
        add("--list", action="store_true", help="print the selected cases instead of running them")
        add("--short", action="store_true", help="fewer requests and, without --only, only the core")
        add("--only", metavar="[SUITE/]SCENARIO[:MODE],...", help="may have wildcards; default: all")
        add("--modes", type=partial(list_of, MODES), default=MODES, metavar="MODE,...", help=", ".join(MODES))
        add("--sample", type=partial(between, 0, 1440), metavar="MINUTES", help="fill this time with further cases")
        add("--sample-seed", default="", metavar="TEXT", help="decides the sample; for example, a commit's hash")
        add("--longest", type=partial(between, 1, 86400), metavar="SECONDS", help="exclude cases that take longer")
        add("--record", type=Path, metavar="FILE", help="save the results, and skip the cases that have passed there")
        add("--jobs", type=partial(between, 1, 1000), help="cases that run at the same time; default: by the CPUs")
        add("--timeout", type=int, default=45, metavar="SECONDS", help="for Fairlead to apply a change")
        add("--make", metavar="ARGUMENTS", help="print the commands that repeat cases as `make ARGUMENTS ONLY=...`")
        add("--in-vm", type=Path, help=argparse.SUPPRESS)

    def parse_arguments(self) -> argparse.Namespace:
        self.arguments = self.parser.parse_args()
        if not self.arguments.list:
            require_root(self.parser)
        return self.arguments

    def run(self) -> int:
        """Returns the exit status."""
        namespaces.exit_on_signals()
        arguments = self.arguments
        settings = Settings(
            arguments.binary, arguments.short, arguments.timeout, bool(arguments.in_vm), self.guest_flags
        )
        selected = self._select(self.all_jobs())
        jobs = [job for job in selected if job not in self._excluded]
        if not jobs:
            self.parser.error("; ".join(["no selected case can run", *{self._excluded[job] for job in selected}]))
        if arguments.list:
            # Lets a reader such as `head` end the list.
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)
            for job in jobs:
                print(f"{job.name:48}{job.definition.summary if isinstance(job, SandboxJob) else ''}".rstrip())
            return 0
        if arguments.in_vm:
            return _run_as_guest(jobs[0], settings, arguments.in_vm)

        started = time.monotonic()
        record = Record(arguments.record)
        remaining = [job for job in jobs if not record.has_passed(job)]
        if len(remaining) < len(jobs):
            print(f"{len(jobs) - len(remaining)} of {len(jobs)} cases have already passed in {arguments.record}")
        try:
            self._run_jobs(selection.in_start_order(remaining), settings, record)
        finally:
            self._report(selected, record, time.monotonic() - started)
        return 0 if all(map(record.has_passed, jobs)) else 1

    def all_jobs(self) -> list[Job]:
        jobs = list(self.scripts)
        for suite in self.suites:
            # A guest is slow at importing, so it gets only the suite that it needs.
            module = main_module() if len(self.suites) == 1 else f"{main_module()}.{suite.name}"
            for name, scenario in suite.scenarios.items():
                for mode in scenario.modes:
                    needs_vm = mode in scenario.vm_modes and not self.arguments.in_vm
                    job = VmJob(suite, name, mode, module) if needs_vm else SandboxJob(suite, name, mode)
                    jobs.append(job)
                    if mode in scenario.excluded:
                        self._excluded[job] = scenario.excluded[mode]
        return jobs

    def _select(self, jobs: list[Job]) -> list[Job]:
        arguments = self.arguments
        if arguments.only:
            patterns = arguments.only.split(",")
            if unknown := selection.unmatched(jobs, patterns):
                self.parser.error(f"argument --only: unknown: {', '.join(map(repr, unknown))}; see --list")
        else:
            patterns = selection.core_patterns() if arguments.short else ["*"]
        jobs = [job for job in jobs if not job.mode or job.mode in arguments.modes]
        if arguments.longest:
            for job in selection.longer_than(jobs, arguments.longest):
                self._excluded.setdefault(job, f"takes longer than the {arguments.longest} s that this run allows")
        selected = selection.matching(jobs, patterns)
        if not arguments.sample:
            return selected

        others = [job for job in jobs if job not in selected and job not in self._excluded]
        cpu_seconds = arguments.sample * 60 * len(scheduler.usable_cpus())
        sample = selection.sample(others, arguments.sample_seed, cpu_seconds)
        print(f"The seed {arguments.sample_seed!r} adds {len(sample)} of the other {len(others)} cases.")
        if sample:
            print(f"To repeat them: {self._command_for(sample)}", flush=True)
        return selected + sample

    def _command_for(self, jobs: Sequence[Job]) -> str:
        flags = [*self.guest_flags, *(["--short"] if self.arguments.short else [])]
        names = ",".join(job.name for job in jobs)
        if self.arguments.make:
            return f"make {self.arguments.make} ONLY={names}"
        return " ".join([self.parser.prog, str(self.arguments.binary), *flags, "--only", names])

    def _run_jobs(self, jobs: list[Job], settings: Settings, record: Record) -> None:
        purposes = sorted({purpose for job in jobs for purpose in job.packages})
        if subprocess.run([DEPLOY / "build/packages.sh", "run", *purposes], check=False).returncode:
            sys.exit("error: could not install the packages that the cases need")
        with tempfile.TemporaryDirectory(prefix="fairlead-scenarios-") as directory:
            for suite in self.suites:
                _prepare(suite, jobs, Path(directory, suite.name), settings)
            with contextlib.closing(scheduler.run(jobs, settings, self.arguments.jobs)) as results:
                for result in results:
                    record.add(result)
                    report.progress(result)

    def _report(self, selected: list[Job], record: Record, seconds: float) -> None:
        jobs = [job for job in selected if job not in self._excluded]
        ended = [job for job in jobs if record.results_of(job)]
        failed = [job for job in ended if not record.has_passed(job)]
        report.table(selected, record, self._excluded)
        for job in failed:
            report.failure(record.results_of(job)[-1])
        if failed:
            print(f"\nTo repeat what failed: {self._command_for(failed)}")
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        print(f"\nThis run took {seconds:.0f} s ({usage.ru_utime + usage.ru_stime:.0f} s of CPU time).")
        not_run = f", {len(jobs) - len(ended)} not run" if len(ended) < len(jobs) else ""
        print(f"{len(ended) - len(failed)} passed, {len(failed)} failed{not_run}")


def _prepare(suite: Suite, jobs: Sequence[Job], directory: Path, settings: Settings) -> None:
    """Downloads and builds what the suite's jobs need, before any of them runs."""
    own = [job for job in jobs if isinstance(job, SandboxJob) and job.suite is suite]
    for job in own:
        if job.definition.download:
            job.definition.download.fetch()
    if not own or not suite.prepare:
        return
    directory.mkdir()
    directory.chmod(0o755)
    suite.prepare(directory, list(dict.fromkeys(job.name_in_suite for job in own)))
    if (directory / "bin").exists():
        settings.tools[suite.name] = directory


def _run_as_guest(job: Job, settings: Settings, output: Path) -> int:
    # Loaded first, so that their sysctls are part of the case's first state.
    subprocess.run(["modprobe", "-a", "bridge", "br_netfilter", "nf_conntrack", "ip_vs"], check=True)
    mount("cgroup2", "/sys/fs/cgroup", "cgroup2")
    _, status = os.waitpid(job.start(settings, output, cpu=0), 0)
    return os.waitstatus_to_exitcode(status)
