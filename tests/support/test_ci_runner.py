"""Tests that .ci/runner.sh fails if a step fails, and names the failed test at the end of its output."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from testbed import eventually

RUNNER = Path(__file__).resolve().parents[2] / ".ci/runner.sh"

# The line with which each test runner reports a failure.
FAILURE_LINES = (
    "test api::lock_is_granted ... FAILED",
    "error[E0308]: mismatched types",
    "FAIL: test_renewal (test_lock.Lock.test_renewal)",
    "ERROR: test_release (test_lock.Lock.test_release)",
    "FAILED tests/test_huey.py::test_lock - TimeoutError",
    "    not ok 3 - releases the lock",
    "--- FAIL: TestAcquire (0.01s)",
)


class Runner(unittest.TestCase):
    def setUp(self) -> None:
        self.target = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, script: str) -> subprocess.Popen[str]:
        command = ["bash", "-c", f'set -euo pipefail; . "$0"\n{script}\nexit_if_failed', str(RUNNER)]
        variables = os.environ | {"target": str(self.target)}
        process = subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        self.addCleanup(process.terminate)
        return process

    def run_script(self, script: str, exit_code: int) -> list[str]:
        process = self.start(script)
        output, _ = process.communicate(timeout=300)
        self.assertEqual(process.returncode, exit_code, output)
        return output.splitlines()

    def test_output_of_successful_run_ends_with_last_step(self) -> None:
        script = "step_a() { echo first; }; step_b() { echo summary; }; start 0 b; run a; finish b; require_all_steps"
        lines = self.run_script(script, 0)
        self.assertIn("first", lines)
        self.assertEqual(lines[-1], "summary")

    def test_failed_test_is_named_after_output_of_later_steps(self) -> None:
        for line in FAILURE_LINES:
            for schedule in ("run a b", "start 5 a b; finish a"):
                with self.subTest(line=line, schedule=schedule):
                    steps = f"step_a() {{ echo '{line}'; seq 500; test -e /missing; }}; step_b() {{ seq 900; }}"
                    lines = self.run_script(f"{steps}; {schedule}", 1)
                    self.assertIn("900", lines)
                    self.assertEqual(lines[-3:], ["== a failed", f"    {line}", "    failed command: test -e /missing"])

    def test_step_stops_at_its_first_failed_command(self) -> None:
        lines = self.run_script("step_a() { false; echo continued; }; run a", 1)
        self.assertNotIn("continued", lines)

    def test_success_of_concurrent_run_does_not_hide_failure(self) -> None:
        failing = self.start("""
            step_a() { touch "$target/is-running"; until [ -e "$target/may-fail" ]; do sleep 0.1; done; false; }
            run a
        """)
        eventually("the step runs", (self.target / "is-running").exists)
        self.run_script("step_a() { true; }; run a", 0)
        (self.target / "may-fail").touch()
        output, _ = failing.communicate(timeout=300)
        self.assertEqual(failing.returncode, 1, output)

    def test_steps_of_killed_job_fail(self) -> None:
        lines = self.run_script("step_a() { kill -KILL 0; }; step_b() { true; }; start 0 a b; finish a", 1)
        self.assertEqual([line for line in lines if line.endswith(" failed")], ["== a failed", "== b failed"])

    def test_full_run_fails_if_step_is_not_scheduled(self) -> None:
        lines = self.run_script("step_a() { true; }; step_b() { true; }; run a; require_all_steps", 1)
        self.assertEqual(lines[-1], "    FAILED: the step b is not scheduled")

    def test_job_has_normal_priority_once_it_is_awaited(self) -> None:
        self.assertEqual(os.geteuid(), 0, "raising a priority needs root")
        script = """
            normal=$(nice)
            step_a() {
                touch "$target/started-at-$(nice)"
                until [ "$(nice)" = "$normal" ]; do sleep 0.1; done
            }
            start 19 a
            until [ -e "$target/started-at-19" ]; do sleep 0.1; done
            finish a
        """
        self.run_script(script, 0)

    def test_stopped_run_names_test_that_hangs(self) -> None:
        process = self.start("""
            step_a() {
                echo 'test slow has been running for over 60 seconds'
                echo 'test hangs has been running for over 60 seconds'
                echo 'test slow ... ok'
                touch "$target/is-hanging"
                sleep 600
            }
            start 0 a
            finish a
        """)
        eventually("the step hangs", (self.target / "is-hanging").exists)
        process.terminate()
        output, _ = process.communicate(timeout=300)
        self.assertNotEqual(process.returncode, 0)
        expected = ["== a had not passed when the run was stopped", "    test hangs did not finish"]
        self.assertEqual(output.splitlines()[-2:], expected)
