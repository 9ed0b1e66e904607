"""The command line of the suite."""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
import time

from testbed import binary

from .context import FAKE, MOCK, Scenario
from .drivers import LANGUAGES, Driver, driver
from .runner import Outcome, Runner
from .scenarios import SCENARIOS

#: The seeds of a `full` run. A `quick` run uses only the first.
SEEDS = range(1, 11)


def main() -> int:
    """Runs the scenarios, and returns 1 if any failed, or if one that `--only` selects was skipped."""
    parser = argparse.ArgumentParser(prog="run", description="Runs scenarios against oarlock clients.")
    parser.add_argument("what", nargs="*", help=f"quick or full, and drivers: {', '.join(LANGUAGES)} (default: all)")
    parser.add_argument(
        "--only", action="append", help="run the scenarios whose titles contain this text; may be repeated"
    )
    parser.add_argument("--fake", action="store_true", help="test each library's in-memory fake instead of a cluster")
    parser.add_argument("--mock", action="store_true", help="run only the scenarios with mock nodes")
    arguments = parser.parse_intermixed_args()
    is_full = arguments.what[:1] == ["full"]
    names = arguments.what[1:] if arguments.what[:1] in (["quick"], ["full"]) else arguments.what
    if not arguments.fake and not arguments.mock:
        # Fail before the drivers are built if the binary is missing.
        binary()
    if arguments.fake and "command" in names:
        sys.exit("the CLI has no in-memory fake; use --fake with the driver of a library")
    drivers = [driver(name) for name in names or LANGUAGES if not (arguments.fake and name == "command")]
    texts = arguments.only or [""]
    chosen = [
        scenario
        for scenario in SCENARIOS
        if any(text in scenario.title for text in texts)
        and any(map(scenario.applies_to, drivers))
        and (scenario.on_fake if arguments.fake else scenario.cluster != FAKE)
        and (scenario.cluster == MOCK or not arguments.mock)
    ]
    for text in texts:
        if not any(text in scenario.title for scenario in chosen):
            sys.exit(f"no applicable scenario has a title that contains `{text}`; omit --only to run all")
    seeds = SEEDS if is_full else SEEDS[:1]
    outcomes = asyncio.run(_run(chosen, drivers, seeds, arguments.fake))
    return 1 if any(outcome.failed or arguments.only for outcome in outcomes) else 0


async def _run(chosen: list[Scenario], drivers: list[Driver], seeds: range, on_fakes: bool) -> list[Outcome]:
    """Runs the scenarios, prints the summary, and returns the outcomes of those that did not pass."""
    # On SIGTERM, as on Ctrl-C, stop all processes that the suite started.
    task = asyncio.current_task()
    assert task is not None, "asyncio runs this in a task"
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    began = time.monotonic()
    outcomes: list[Outcome] = []
    for seed in seeds:
        print(f"seed {seed}: {', '.join(one.name for one in drivers)}", flush=True)
        outcomes += await Runner(seed, on_fakes).run(chosen, drivers)
    # The full reports are long, and the end of a CI log may not include them.
    for outcome in outcomes:
        if outcome.skipped:
            print(f"skipped `{outcome.scenario.title}`: {outcome.skipped}")
        for name, report in sorted(outcome.failed.items()):
            print(f"{name} failed `{outcome.scenario.title}`: {report.splitlines()[0]}")
    passed = len(chosen) * len(seeds) - len(outcomes)
    failed = sum(1 for outcome in outcomes if outcome.failed)
    seconds = time.monotonic() - began
    print(f"{passed} scenarios passed, {failed} failed, {len(outcomes) - failed} skipped, in {seconds:.0f} s")
    return outcomes
