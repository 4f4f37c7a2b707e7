"""Tests how the runner selects, schedules and records its jobs."""

import contextlib
import io
import math
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from deploy.harness import scheduler, selection
from deploy.harness.jobs import ScriptJob, Settings, VmJob
from deploy.harness.record import Record
from deploy.harness.runner import Runner
from deploy.test.__main__ import SUITES
from deploy.test.failover import model
from deploy.test.failover.scenarios.random_faults import SHORT_SEEDS
from deploy.test.scripts import SCRIPTS


def all_jobs():
    runner = Runner(SUITES, None, SCRIPTS)
    runner.arguments.in_vm = None
    return runner.all_jobs()


def listed(*flags):
    runner = Runner(SUITES, None, SCRIPTS)
    runner.arguments = runner.parser.parse_args(["/bin/true", "--list", *flags])
    with contextlib.redirect_stdout(io.StringIO()) as output, mock.patch("signal.signal"):
        runner.run()
    return {line.split()[0] for line in output.getvalue().splitlines()}


def script(command="true", **fields):
    return ScriptJob(scenario=f"test/{command}", command=[command], **fields)


class RunnerTest(unittest.TestCase):
    def test_lists_name_only_cases_that_exist(self):
        self.assertEqual(selection.unmatched(all_jobs(), [*selection.core_patterns(), *selection.durations()]), [])

    def test_core_has_a_harmless_disturbance(self):
        modes = {plan.mode for plan in map(model.plan, SHORT_SEEDS) if plan.is_disturbed}
        self.assertTrue({f"failover/random-faults:{mode}" for mode in modes} & set(selection.core_patterns()))

    def test_sample_follows_its_seed_and_fills_its_time(self):
        jobs = all_jobs()
        sample = selection.sample(jobs, "one", 600)
        self.assertEqual(sample, selection.sample(jobs[::-1], "one", 600))
        self.assertNotEqual(sample, selection.sample(jobs, "two", 600))
        self.assertTrue(570 < sum(selection.expected_seconds(job) * job.cpus for job in sample) <= 600)
        self.assertEqual(set(selection.sample(jobs, "one", 10**9)), {job for job in jobs if job.is_sampled})

    def test_longest_excludes_only_the_cases_that_take_longer(self):
        only = "--only=deploy/tutorial,tools/traefik,dns/musl"
        short_cases = {"tools/traefik:nftables", "dns/musl:nftables"}
        self.assertEqual(listed(only), {"deploy/tutorial", *short_cases})
        self.assertEqual(listed(only, "--longest=60"), short_cases)

    def test_jobs_that_disturb_each_other_do_not_overlap(self):
        in_vm = next(job for job in all_jobs() if isinstance(job, VmJob))
        for most in (None, 8):
            self.assertTrue(scheduler.can_start(script(), [script()], 2, most))
            self.assertTrue(scheduler.can_start(script(cpus=math.inf), [], 2, most))
            self.assertFalse(scheduler.can_start(script(), [script(cpus=math.inf)], 2, most))
            self.assertFalse(scheduler.can_start(script(lock="a"), [script(lock="a")], 2, most))
            self.assertFalse(scheduler.can_start(in_vm, [script()], 2, most))
            self.assertFalse(scheduler.can_start(in_vm, [in_vm, in_vm], 2, most))

    def test_script_that_hangs_fails_with_its_output(self):
        job = ScriptJob(scenario="test/hang", command=["sh", "-c", "echo started; sleep 600"], limit_seconds=2)
        (result,) = scheduler.run([job], Settings(Path(), False, 0, False, []), None)
        self.assertEqual(result["failures"][0]["details"], ["it did not end in time"])
        self.assertEqual(result["logs"]["sh"][0], "started")

    def test_record_survives_a_line_that_was_cut_short(self):
        jobs = [script("true"), script("false"), script("no-such-program")]
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "record")
            path.write_text('{"scenario": "test/fa')
            for result in scheduler.run(jobs, Settings(Path(), False, 0, False, []), None):
                Record(path).add(result)
            record = Record(path)
        self.assertEqual([len(record.results_of(job)) for job in jobs], [1, 1, 1])
        self.assertEqual([record.has_passed(job) for job in jobs], [True, False, False])
