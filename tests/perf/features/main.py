"""Measures the CPU time of each feature at a small and at a large size, and prints the rows worst first.

OARLOCK_BIN is the binary to measure. If it is not set, the `dist` binary is built. The measurements take a
few minutes, and need an idle machine. A row fails if a request fails or has a wrong result. The other rows
are still printed, and the exit status is 1. A missed goal is only reported.
"""

import argparse
import contextlib
import fnmatch
import os
import random
import resource
import subprocess
import sys
import traceback

from bed import Bed, Row, Scenario
from client_rows import HeldLocks, Libraries, StartUp
from meter import FULL, QUICK, adopt_orphans
from request_rows import Clients, Holders, MultiLock, Terraform, Waiters, Watchers
from state_rows import Keys, Locks
from tables import Samples, render

SCENARIOS = [Locks, Keys, Clients, Watchers, Waiters, Holders, MultiLock, Terraform, Libraries, HeldLocks, StartUp]


def main() -> None:
    arguments = parse_arguments()
    if arguments.list:
        for scenario in SCENARIOS:
            print("\n".join(f"{row.name:32}{row.description}" for row in select(scenario, arguments.rows)))
        return

    if not os.environ.get("OARLOCK_BIN"):
        subprocess.run(["cargo", "build", "--locked", "--profile", "dist", "--bin", "oarlock"], check=True)
        os.environ["OARLOCK_BIN"] = f"{os.environ['CARGO_TARGET_DIR']}/dist/oarlock"
    # Each watcher and waiter needs a connection. The servers inherit the limit.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(files_max, 65_536), files_max))
    adopt_orphans()

    samples: Samples = {}
    failures: list[str] = []
    for scenario in SCENARIOS:
        if rows := select(scenario, arguments.rows):
            try:
                samples |= measure(scenario, rows, arguments, failures)
            except Exception:
                traceback.print_exc()
                failures += [row.name for row in rows]

    print(render({row: samples[row] for row in samples if row.name not in failures}, arguments.seed, arguments.quick))
    if failures:
        sys.exit(f"FAILED: tests/perf/features/run --seed {arguments.seed} {' '.join(dict.fromkeys(failures))}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/perf/features/run", description=__doc__)
    parser.add_argument("rows", nargs="*", default=["*"], metavar="ROW", help="a name, or a pattern such as 'ui/*'")
    parser.add_argument("--list", action="store_true", help="print the names of the rows, and measure nothing")
    parser.add_argument("--seed", type=int, default=1, help="selects the names and sizes; 1 by default")
    parser.add_argument("--quick", action="store_true", help="use tiny sizes, which only test this program")
    arguments = parser.parse_args()
    for pattern in arguments.rows:
        if not any(select(scenario, [pattern]) for scenario in SCENARIOS):
            parser.error(f"no row matches {pattern}; --list prints the names")
    return arguments


def select(scenario: type[Scenario], patterns: list[str]) -> list[Row]:
    rows = (member for member in vars(scenario).values() if isinstance(member, Row))
    return [row for row in rows if any(fnmatch.fnmatchcase(row.name, pattern) for pattern in patterns)]


def measure(kind: type[Scenario], rows: list[Row], arguments: argparse.Namespace, failures: list[str]) -> Samples:
    """Grows one cluster through the sizes of a scenario, and measures the rows at each size."""
    # Each scenario has its own generator, so that its sizes do not depend on which others are selected.
    rng = random.Random(f"{arguments.seed} {kind.__name__}")
    # Some sizes are at a limit, such as the 100,000 keys that `KEYS` returns.
    scale = rng.uniform(0.95, 1)
    sizes = kind.quick_sizes if arguments.quick else [round(size * scale) for size in kind.sizes]

    samples: Samples = {}
    with contextlib.ExitStack() as cleanup:
        bed = Bed(cleanup, QUICK if arguments.quick else FULL, rng)
        scenario = kind(bed)
        for size in sizes:
            bed.reconnect()
            scenario.grow(size)
            scenario.size = size
            bed.nodes.calibrate()
            for row in rows:
                print(f"{row.name} with {size:,} {kind.unit}".strip(), file=sys.stderr)
                bed.reconnect()
                try:
                    samples.setdefault(row, []).append((size, kind.unit, row.measure(scenario)))
                except Exception:
                    traceback.print_exc()
                    failures.append(row.name)
    return samples


if __name__ == "__main__":
    main()
