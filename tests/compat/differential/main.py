"""Checks that a build behaves like a release: `tests/compat/differential/run RELEASED CANDIDATE`.

Each scenario sends the same seeded requests to a node of the release, the reference, and to a
candidate cluster. The responses must be equal, apart from added fields, texts for people and the
listed corrections.

    scenarios.py       single nodes, mixed clusters and the CLIs
    self_check.py      injected differences, which the test must detect
    workload/          the requests
    command_lines.py   the command lines, whose requests `proxy.py` records
    pair.py            sends each request to both clusters
    side.py            one cluster, which `connections.py` reaches with the types of `messages.py`
    normalization.py   what is compared of a response
    comparison.py      how it is compared
    corrections.py     the intended differences
    replicas.py        the checksums of a mixed cluster
    tally.py           what a run must cover

A difference between the builds recurs with the same seed. One that comes and goes, and also appears
with the release as both binaries, is a result that depends on random ids or on timing. Exclude it in
`normalization.py` or in the workload.
"""

import argparse
import shlex
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import command_lines
from pair import DifferenceError, DisturbedError, Pair
from scenarios import SCENARIOS, Run
from self_check import check_detection
from tally import Tally
from workload import plan

ALL_SCENARIOS = SCENARIOS | {"self-check": check_detection}
#: How often a scenario is started if the host is too slow for it.
ATTEMPTS = 3


def run_scenario(name: str, seed: int, arguments: argparse.Namespace) -> Pair | None:
    """Runs a scenario and prints its result. Returns `None` if it has failed."""
    for attempt in range(1, ATTEMPTS + 1):
        started = time.monotonic()
        run = Run(name, arguments.released, arguments.candidate, seed, arguments.rounds, arguments.verbose)
        with run.cleanup:
            try:
                ALL_SCENARIOS[name](run)
            except Exception as error:
                if isinstance(error, DisturbedError) and attempt < ATTEMPTS:
                    print(f"{name}, seed {seed}: starting again, because {error}", flush=True)
                    continue
                print(describe_failure(run, error), file=sys.stderr, flush=True)
                return None

        assert run.pair is not None
        seconds = time.monotonic() - started
        print(f"{name}, seed {seed}: ok, {run.pair.tally.requests} requests in {seconds:.0f} s", flush=True)
        return run.pair
    return None


def describe_failure(run: Run, error: Exception) -> str:
    lines = [f"\n{run.name}, seed {run.seed}: FAILED"]
    if run.pair is not None:
        lines += ["The last requests:", run.pair.trace(), ""]

    if isinstance(error, DifferenceError):
        lines.append(str(error))
    else:
        lines.append("".join(traceback.format_exception(error)))
        if run.pair is not None:
            lines.append(run.pair.candidate.cluster.log_tails())

    options = ["--seeds", str(run.seed), "--only", run.name, "--rounds", str(run.random_rounds), "--verbose"]
    command = shlex.join(["tests/compat/differential/run", run.released, run.candidate, *options])
    return "\n".join([*lines, f"Reproduce it with: {command}\n"])


def report_tolerated(pairs: list[Pair], shows_texts: bool) -> None:
    added_fields = sum((pair.comparator.added_fields for pair in pairs), Counter[str]())
    corrections = sum((pair.corrections for pair in pairs), Counter[str]())
    texts = {wording: text for pair in pairs for wording, text in pair.comparator.changed_texts.items()}
    print(f"added fields: {dict(added_fields)}")
    print(f"corrections: {dict(corrections)}")
    print(f"texts that differ: {len(texts)}", *(texts.values() if shows_texts else []), sep="\n")


def parse_arguments() -> argparse.Namespace:
    def binary(path: str) -> str:
        return str(Path(path).resolve())

    parser = argparse.ArgumentParser(description="Check that a build behaves like a release.")
    parser.add_argument("released", type=binary, help="the oarlock binary of the release")
    parser.add_argument("candidate", type=binary, help="the oarlock binary to test")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1], metavar="SEED")
    parser.add_argument(
        "--only", choices=ALL_SCENARIOS, nargs="+", help="run these scenarios; skips the coverage check"
    )
    parser.add_argument("--rounds", type=int, default=3, help="the random rounds of a scenario with single nodes")
    parser.add_argument("--jobs", type=int, default=4, help="the scenarios that run in parallel")
    parser.add_argument("--texts", action="store_true", help="print the texts for people that differ")
    parser.add_argument("--verbose", action="store_true", help="print every request")
    return parser.parse_args()


def main() -> int:
    arguments = parse_arguments()
    with ThreadPoolExecutor(arguments.jobs) as threads:
        names = arguments.only or ALL_SCENARIOS
        futures = [
            (name, threads.submit(run_scenario, name, seed, arguments)) for seed in arguments.seeds for name in names
        ]
    results = [(name, future.result()) for name, future in futures]
    pairs = [pair for name, pair in results if pair is not None and name in SCENARIOS]

    report_tolerated(pairs, arguments.texts)
    failures = sum(pair is None for _, pair in results)
    if failures:
        print(f"FAILED: {failures} of {len(results)} scenarios", file=sys.stderr)
        return 1
    if arguments.only:
        return 0

    tally = Tally()
    for pair in pairs:
        tally.add(pair.tally)
    if gaps := tally.gaps(pairs[0].api, plan.KINDS + command_lines.KINDS):
        print("FAILED: the run has not covered everything", *gaps, sep="\n  ", file=sys.stderr)
        print(f"Reproduce it with: {shlex.join(['tests/compat/differential/run', *sys.argv[1:]])}", file=sys.stderr)
        return 1

    print(f"ok: {tally.requests} requests, {len(tally.successes | tally.rejections)} kinds")
    return 0


if __name__ == "__main__":
    sys.exit(main())
