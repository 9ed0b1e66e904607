"""The command line of the harness, and its report."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import fnmatch
import importlib
import os
import shutil
import sys
import tempfile
import textwrap
import time
import traceback
from collections import Counter
from enum import Enum
from pathlib import Path

from . import coverage, faults
from .lab import RUN_CLEANUP, Lab
from .row import Check, Freed, Row, Violation, WithoutTrials
from .sources import ROOT
from .stage import Stage
from .trials import TRIALS, Trial

#: Each wait of a trial has its own limit. This one ends a trial whose servers do not start, in seconds.
TRIAL_TIMEOUT_S = 900


class Result(Enum):
    """The result of one trial. Only the first is a pass."""

    PASSED = "passed"
    EXPECTED_FAILURE = "failed as expected"
    FAILED = "FAILED"
    NOT_RUN = "not run"
    #: Nothing unsafe happened in a failover, but a copy gave up, as it must if the elections take too long.
    #: The trial gets a second attempt while no other one runs.
    STALLED = "stalled"


def load_table() -> tuple[list[Row], list[WithoutTrials]]:
    """Collects the entries of all modules in `rows`."""
    rows: list[Row] = []
    without_trials: list[WithoutTrials] = []
    for path in sorted((ROOT / "tests/clients/examples/rows").glob("[a-z]*.py")):
        module = importlib.import_module(f"rows.{path.stem}")
        rows += module.ROWS
        without_trials += getattr(module, "WITHOUT_TRIALS", [])
    return rows, without_trials


def missing_needs(row: Row) -> list[str]:
    """Returns the programs, files and variables that a row needs and the host lacks."""

    def is_present(need: str) -> bool:
        if need.startswith("$"):
            return bool(os.environ.get(need[1:]))
        return Path(need).exists() if need.startswith("/") else shutil.which(need) is not None

    needs = (*row.needs, "haproxy") if row.uses_balancer else row.needs
    return [need for need in needs if not is_present(need)]


def is_in_short_form(row: Row, trial: Trial) -> bool:
    """The short form tries every row, but waits for a TTL or starts three nodes only for some."""
    if row.is_in_short_form:
        return True
    if trial.name == "two-copies":
        return True
    if trial.name == "sigterm":
        return row.after_sigterm is Freed.BY_RELEASE and row.is_service
    return trial.name == "work-fails" and row.after_failure is Freed.BY_RELEASE


async def run_trial(row: Row, trial: Trial, is_short: bool) -> tuple[list[Violation], str, str]:
    """Returns the violations of one trial, the output of its copies, and a description of what they did."""
    async with asyncio.timeout(TRIAL_TIMEOUT_S), contextlib.AsyncExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="oarlock-trial-")))
        # A database server may run as another user.
        directory.chmod(0o755)
        lab = Lab(row, trial.name, directory, cleanup)
        await lab.start(trial.nodes)

        stage = Stage(lab, is_short)
        violations = []
        try:
            await trial.run(stage)
            stage.check_exclusion()
            if row.check_resource is not None:
                await row.check_resource(lab)
        except Violation as violation:
            violations.append(violation)
        output = "\n".join(host.output for host in stage.hosts)
        return violations + stage.final_violations(), output, stage.describe()


async def judge(row: Row, trial: Trial, is_short: bool) -> tuple[Result, str]:
    """Runs one trial, and compares its violations with the row's expected failures."""
    if missing := missing_needs(row):
        return Result.FAILED, f"cannot run without {', '.join(missing)}"
    try:
        violations, output, description = await run_trial(row, trial, is_short)
    except Exception:
        return Result.FAILED, traceback.format_exc()

    expected = [known for known in row.expected_failures if not known.trials or trial.name in known.trials]
    if unexpected := [found for found in violations if not any(known.explains(found, output) for known in expected)]:
        is_stalled = trial.name == "failover" and all(violation.check is Check.NO_PROGRESS for violation in unexpected)
        return Result.STALLED if is_stalled else Result.FAILED, "\n".join([*map(str, unexpected), description])

    occurred = [known for known in expected if any(known.explains(found, output) for found in violations)]
    for known in expected:
        if known not in occurred and not known.is_intermittent:
            return Result.FAILED, f"remove the expected failure, which did not occur: {known.reason}"
    if occurred:
        return Result.EXPECTED_FAILURE, "\n".join(known.reason for known in occurred)
    return Result.PASSED, ""


def report(result: Result, subject: str, detail: str = "") -> Result:
    """Prints one result."""
    print(f"{result.value}: {subject}", flush=True)
    if detail:
        print(textwrap.indent(detail, "    "), flush=True)
    return result


async def run_trials(rows: list[Row], options: argparse.Namespace) -> list[Result]:
    """Runs the selected trials of the rows, several at a time."""
    slots = asyncio.Semaphore(options.jobs)
    stalled: list[tuple[Row, Trial]] = []
    results: list[Result] = []

    async def run_one(row: Row, trial: Trial, may_retry: bool) -> None:
        async with slots:
            start = time.monotonic()
            result, detail = await judge(row, trial, options.short)
        subject = f"{row.name} --trial {trial.name} ({time.monotonic() - start:.0f} s)"
        if result is Result.STALLED and may_retry:
            report(result, subject, detail)
            stalled.append((row, trial))
        else:
            results.append(report(Result.FAILED if result is Result.STALLED else result, subject, detail))

    selected = [
        (row, trial)
        for trial in TRIALS
        for row in rows
        if (not options.trial or trial.name in options.trial) and (not options.short or is_in_short_form(row, trial))
    ]
    await asyncio.gather(*(run_one(row, trial, may_retry=True) for row, trial in selected))
    for row, trial in stalled:
        await run_one(row, trial, may_retry=False)
    return results


async def run_faults(rows: list[Row], options: argparse.Namespace) -> list[Result]:
    """Injects the faults of the rows, several at a time."""
    slots = asyncio.Semaphore(options.jobs)

    async def run_one(fault: faults.Fault) -> Result:
        async with slots:
            is_caught, trial_report = await faults.inject(fault)
        if is_caught:
            return report(Result.PASSED, f"{fault.patch.stem} is caught")
        return report(Result.FAILED, f"{fault.patch.stem} is not caught", trial_report)

    names = {row.name for row in rows}
    selected = [fault for fault in faults.load() if fault.row in names]
    if options.trial:
        selected = [fault for fault in selected if fault.trial in options.trial]
    return await asyncio.gather(*(run_one(fault) for fault in selected))


def parse_options() -> argparse.Namespace:
    """Reads the command line."""
    parser = argparse.ArgumentParser(
        prog="tests/clients/examples/run", description="Puts examples through five trials."
    )
    parser.add_argument("rows", nargs="*", metavar="ROW", help="names of rows, with * as a wildcard; default: all")
    parser.add_argument("--trial", action="append", choices=[trial.name for trial in TRIALS], help="only this trial")
    parser.add_argument("--short", action="store_true", help="the short form, which `.ci/run --full` runs")
    parser.add_argument("--faults", action="store_true", help="check that the trials catch the patches in faults/")
    parser.add_argument("--table", action="store_true", help="only check that every example has a row")
    parser.add_argument("--jobs", type=int, default=8, help="concurrent trials; default: 8")
    return parser.parse_args()


async def main() -> int:
    """Returns 0 if nothing has failed."""
    options = parse_options()
    rows, without_trials = load_table()
    results = []

    if options.rows:
        for pattern in options.rows:
            if not fnmatch.filter([row.name for row in rows], pattern):
                sys.exit(f"no row matches {pattern}; the rows are: {' '.join(row.name for row in rows)}")
        rows = [row for row in rows if any(fnmatch.fnmatch(row.name, pattern) for pattern in options.rows)]
    else:
        problems = coverage.problems(rows, without_trials) + faults.problems({row.name for row in rows})
        results.append(report(Result.FAILED if problems else Result.PASSED, "the table", "\n".join(problems)))
        results += [report(Result.NOT_RUN, row.name, row.only_on_request) for row in rows if row.only_on_request]
        rows = [row for row in rows if not row.only_on_request]

    if options.faults:
        results += await run_faults(rows, options)
    elif not options.table:
        async with RUN_CLEANUP:
            results += await run_trials(rows, options)

    counts = Counter(results)
    print(", ".join(f"{counts[result]} {result.value.lower()}" for result in Result if result in counts))
    return 1 if counts[Result.FAILED] or not results else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
