#!/usr/bin/env python3
"""Tests Fairlead on host profiles in every data plane, with real packets and the real programs. Needs root.

Every case runs in namespaces of its own. Mode ipvs, VLANs and WireGuard run in other kernels (deploy/vm).
"""

import argparse
import json
import os
import resource
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

sys.dont_write_bytecode = True

import profiles  # noqa: E402, F401 - registers the profiles
import report  # noqa: E402
import sandbox  # noqa: E402
from case import Case  # noqa: E402
from catalog import MODES, PROFILES  # noqa: E402
from system import Failure  # noqa: E402

DEPLOY = Path(__file__).resolve().parents[2]
CASE_SECONDS = 900
VM_SECONDS = 3600
# Debian unstable changes daily and may need an archive key that this system does not have.
OPTIONAL_SUITES = {"unstable"}
ENGINE_PACKAGES = ("docker.io", "docker-cli", "podman", "netavark", "runc")


def parse_arguments(description, jobs):
    def list_of(choices):
        def parse(text):
            if unknown := [name for name in text.split(",") if name not in choices]:
                raise argparse.ArgumentTypeError(f"unknown: {', '.join(unknown)}")
            return list(dict.fromkeys(text.split(",")))

        return parse

    listing = "\n".join(f"  {profile.name:26}{profile.summary}" for profile in PROFILES.values())
    parser = argparse.ArgumentParser(
        description=description, epilog=f"profiles:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=lambda path: Path(path).resolve(), help="the fairlead binary")
    parser.add_argument("--short", action="store_true", help="fewer requests and, without --only, fewer cases")
    parser.add_argument("--only", type=list_of(PROFILES), metavar="PROFILE,...", help="default: all")
    parser.add_argument("--modes", type=list_of(MODES), default=MODES, metavar="MODE,...", help=", ".join(MODES))
    parser.add_argument("--jobs", type=int, default=jobs, help="cases that run at the same time")
    parser.add_argument("--timeout", type=int, default=45, metavar="SECONDS", help="for Fairlead to apply a change")
    parser.add_argument("--in-vm", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    check_prerequisites(parser, arguments)
    return arguments


def check_prerequisites(parser, arguments):
    """Exits with a usage error unless the cases can be started."""
    if not os.access(arguments.binary, os.X_OK):
        parser.error(f"{arguments.binary} is not an executable file")
    if arguments.jobs < 1:
        parser.error("--jobs must be at least 1")
    if os.geteuid() != 0:
        parser.error("run this as root: it creates namespaces")


def select(arguments):
    """Returns the (profile, mode) pairs to run, {pair: reason} for those that cannot, and {download: directory}."""
    cases, not_run, tools = [], {}, {}
    for name in arguments.only or PROFILES:
        profile = PROFILES[name]
        for mode in arguments.modes:
            if arguments.short and not arguments.only and mode not in profile.short:
                continue
            download = profile.download
            if mode not in profile.excluded and download and download not in tools:
                tools[download] = fetch(*download)
            if mode in profile.excluded:
                not_run[name, mode] = profile.excluded[mode]
            elif download and not tools[download]:
                not_run[name, mode] = "{} could not be fetched from Debian {}".format(*download)
            else:
                cases.append((name, mode))
    return cases, not_run, tools


def fetch(what, suite):
    if suite == "conda-forge":
        return Path(subprocess.check_output([DEPLOY / "build/conda.sh", what], text=True).strip())
    engines = [DEPLOY / "build/unpack-suite.sh", what, suite, *ENGINE_PACKAGES]
    command = [DEPLOY / "build/newer-nft.sh", suite] if what == "nft" else engines
    fetched = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if fetched.returncode != 0:
        if suite not in OPTIONAL_SUITES:
            sys.exit(f"run.py: could not fetch {what} from Debian {suite}")
        return None
    directory = Path(fetched.stdout.strip())
    if what != "nft":
        return directory
    print(f"Debian {suite}: {subprocess.check_output([directory / 'nft', '--version'], text=True).strip()}")
    return directory.parent


def run_case(name, mode, arguments, output):
    """Runs inside the sandbox."""
    case = Case(mode, arguments.short, bool(arguments.in_vm), arguments.timeout)
    for step in (lambda: PROFILES[name].run(case), case.finish):
        try:
            step()
        except Failure as failure:
            case.expect("the profile runs to its end", str(failure).splitlines())
        except Exception:  # noqa: BLE001 - reported with the case's other failures and logs
            case.expect("the profile runs to its end", traceback.format_exc(limit=-4).splitlines())
    json.dump(case.result(), output)
    output.flush()


def missing_result(name, mode, reason):
    failures = [{"check": "the case reports a result", "details": [reason]}]
    counts = dict.fromkeys(("checks", "requests", "failed_requests", "seconds"), 0)
    return {"profile": name, "mode": mode, "failures": failures, "logs": {}, **counts}


def run_cases(cases, tools, arguments):
    """Yields each result as its case ends."""
    waiting, running = list(cases), {}
    try:
        while waiting or running:
            while waiting and len(running) < arguments.jobs:
                name, mode = waiting.pop(0)
                output = tempfile.TemporaryFile("w+")  # noqa: SIM115 - closed when the case ends
                pid = sandbox.start(
                    lambda name=name, mode=mode, output=output: run_case(name, mode, arguments, output),
                    arguments.binary,
                    tools.get(PROFILES[name].download),
                    CASE_SECONDS,
                )
                running[pid] = (name, mode, output, time.monotonic())
            pid, status = os.wait()
            if pid not in running:
                continue
            name, mode, output, started = running.pop(pid)
            with output:
                output.seek(0)
                text = output.read()
            result = missing_result(name, mode, f"its sandbox failed, or it took more than {CASE_SECONDS} s")
            result |= json.loads(text) if text and status == 0 else {}
            result["seconds"] = time.monotonic() - started
            report.progress(result)
            yield result
    finally:
        for pid in running:
            os.kill(pid, signal.SIGTERM)
        for pid in running:
            os.waitpid(pid, 0)


def needs_vm(case):
    name, mode = case
    return mode in PROFILES[name].vm_modes


def start_vm(cases, cpu, arguments, results):
    """Starts a kernel that runs these cases one at a time: see Agent._mode."""
    results.with_suffix(".cases").write_text(json.dumps(cases))
    # The kernel and its processes take turns, and handing over between CPUs is slow.
    script = DEPLOY / "vm" / PROFILES[cases[0][0]].vm_script
    command = ["taskset", "--cpu-list", str(cpu), script, "-m", "2G", "-t", str(VM_SECONDS)]
    command += ["-w", results.parent, "--", sys.executable, Path(sys.argv[0]).resolve(), arguments.binary]
    command += ["--in-vm", results, "--jobs=1", f"--timeout={arguments.timeout}"]
    command += ["--only", ",".join(name for name, _ in cases), *(["--short"] if arguments.short else [])]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL)


def run_in_vm(arguments):
    cases = json.loads(arguments.in_vm.with_suffix(".cases").read_text())
    # Loaded first, so that their sysctls are part of every case's first state.
    subprocess.run(["modprobe", "-a", "bridge", "br_netfilter", "nf_conntrack", "ip_vs"], check=True)
    sandbox.mount("cgroup2", "/sys/fs/cgroup", "cgroup2")
    for result in run_cases(cases, {}, arguments):
        with open(arguments.in_vm, "a") as file:
            print(json.dumps(result), file=file)


def run_all(cases, tools, arguments):
    in_vm = list(filter(needs_vm, cases))
    cpus = sorted(os.sched_getaffinity(0))[: arguments.jobs]
    batches = {}
    for index, case in enumerate(sorted(in_vm, key=lambda case: PROFILES[case[0]].vm_script)):
        batches.setdefault((PROFILES[case[0]].vm_script, cpus[index % len(cpus)]), []).append(case)
    machines = []
    with tempfile.TemporaryDirectory(prefix="fairlead-test-hosts-") as directory:
        try:
            for index, ((_, cpu), batch) in enumerate(batches.items()):
                machines.append(start_vm(batch, cpu, arguments, Path(directory, f"{index}.results")))
            results = list(run_cases([case for case in cases if not needs_vm(case)], tools, arguments))
            for machine in machines:
                machine.wait()
        finally:
            for machine in machines:
                machine.terminate()
                machine.wait()
        lines = [line for file in Path(directory).glob("*.results") for line in file.read_text().splitlines()]
    reported = {(result["profile"], result["mode"]): result for result in map(json.loads, lines)}
    lost = "its kernel ended first"
    return results + [reported.get(case) or missing_result(*case, lost) for case in in_vm]


def main(description=__doc__, jobs_per_cpu=2, prepare=lambda cases: None):
    """Runs the cases of the catalog. `prepare` can download what they need, which a sandbox cannot."""
    arguments = parse_arguments(description, min(jobs_per_cpu * os.cpu_count(), 8))
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    started = time.monotonic()
    if arguments.in_vm:
        return run_in_vm(arguments)
    cases, not_run, tools = select(arguments)
    prepare(cases)
    results = run_all(cases, tools, arguments)
    failed = [result for result in results if result["failures"]]
    for result in failed:
        report.failure(result)
    shown = {name for name, _ in [*cases, *not_run]}
    report.table([name for name in PROFILES if name in shown], arguments.modes, results, not_run)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    print(
        f"{len(results) - len(failed)} of {len(results)} cases passed, with {sum(r['checks'] for r in results)} checks,"
        f" in {time.monotonic() - started:.0f} s ({usage.ru_utime + usage.ru_stime:.0f} s of CPU time)"
    )
    return 1 if failed or not results else 0


if __name__ == "__main__":
    sys.exit(main())
