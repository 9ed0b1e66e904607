"""Counts the work of one acquire and release at the client, the leader and each follower.

The workload is src/node/benches/counts, whose counts do not depend on the speed of the machine. The run
fails if a count differs from its baseline by more than 5 %. A lower count fails too, because an outdated
baseline would hide the next regression. Instructions depend on the compiler, so they are compared only if
the baseline is from the same one. docs/internals/performance.md explains the method.

The event archive evicts in large steps. A change that moves one into or out of the counted window changes a
node's count by about 700 instructions.
"""

import argparse
import json
import platform
import subprocess
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path

import callgrind

TOLERANCE = 0.05

# The threads in the order of their start. Node 2 is the gateway of the workloads at a follower.
PARTICIPANTS = ["leader", "follower 2", "follower 3", "client"]

# The arguments of the workload: the form, the gateway, the number of tasks, the window in milliseconds, and
# the pairs of the warm-up. After 70,000 pairs, the history and the event buffer are full, and evict. With
# hundreds of tasks, the size of the TCP window would decide which requests arrive together.
WORKLOADS = {
    "shared connection": "shared 1 64 200 70000",
    "own connections": "dedicated 1 64 200 70000",
    "own connections, at a follower": "dedicated 2 64 200 70000",
    "multi-lock form, at a follower": "multi-lock 2 64 200 70000",
}

# Unoptimized code runs about five times as many instructions, so it gets one short workload.
QUICK_WORKLOADS = {"shared connection": "shared 1 64 40 500"}

# The figures per pair, by names such as "shared connection: leader: allocations".
Figures = dict[str, float]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="count one workload in the build of the tests, as CI does")
    parser.add_argument("--save", action="store_true", help="write the counts as the new baseline")
    parser.add_argument("--profiles", type=Path, help="keep the profiles in this directory, for callgrind_annotate")
    return parser.parse_args()


def build(is_quick: bool) -> Path:
    """Builds the workload, and returns its path. Callgrind needs the symbols, which `dist` strips."""
    if is_quick:
        command = ["test", "--workspace", "--no-run"]
    else:
        command = ["build", "--package=oarlock-node", "--bench=counts", "--profile=dist"]
        command.append("--config=profile.dist.strip=false")
    output = subprocess.check_output(["cargo", *command, "--locked", "--message-format=json-render-diagnostics"])

    for line in output.splitlines():
        message = json.loads(line)
        if message.get("executable") and message["target"]["name"] == "counts":
            return Path(message["executable"])
    sys.exit("cargo did not build the benchmark `counts`")


def count(program: Path, workloads: dict[str, str], profiles: Path) -> Figures:
    figures: Figures = {}
    for workload, arguments in workloads.items():
        directory = profiles / arguments.replace(" ", "-")
        directory.mkdir(parents=True)
        pairs, threads = callgrind.run(program, arguments.split(), directory)
        if pairs == 0 or len(threads) != len(PARTICIPANTS):
            sys.exit(f"{workload}: counted {pairs} pairs in {len(threads)} threads")

        for participant, counts in zip(PARTICIPANTS, threads, strict=True):
            for name, total in asdict(counts).items():
                figures[f"{workload}: {participant}: {name.replace('_', ' ')}"] = round(total / pairs, 3)
    return figures


def compiler() -> str:
    version = subprocess.check_output(["rustc", "--version"], text=True).split()[1]
    return f"rustc {version} on {platform.machine()}"


def compare(figures: Figures, baseline: Figures, has_same_compiler: bool) -> list[str]:
    """Prints each figure beside its baseline, and returns the problems."""
    problems = []
    print(f"{'per pair':<60} {'now':>12} {'baseline':>12} {'ratio':>6}")
    for name, now in figures.items():
        before = baseline.get(name)
        if not now or not before:
            problems.append(f"{name}: counted {now}, and the baseline is {before}")
            continue

        print(f"{name:<60} {now:>12.2f} {before:>12.2f} {now / before:>6.2f}")
        is_comparable = has_same_compiler or not name.endswith("instructions")
        if is_comparable and abs(now / before - 1) > TOLERANCE:
            problems.append(f"{name}: {now / before:.2f} times the baseline")
    return problems


def main() -> None:
    arguments = parse_arguments()
    program = build(arguments.quick)
    workloads = QUICK_WORKLOADS if arguments.quick else WORKLOADS
    with tempfile.TemporaryDirectory() as temporary:
        figures = count(program, workloads, arguments.profiles or Path(temporary))

    baseline_path = Path(__file__).with_name("baseline-quick.json" if arguments.quick else "baseline.json")
    if arguments.save:
        baseline_path.write_text(json.dumps({"compiler": compiler(), "figures": figures}, indent=2) + "\n")
    baseline = json.loads(baseline_path.read_text())
    has_same_compiler = baseline["compiler"] == compiler()
    if not has_same_compiler:
        print(f"Instructions are not checked, because the baseline is from {baseline['compiler']}.")

    problems = compare(figures, baseline["figures"], has_same_compiler)
    if problems:
        failures = [f"FAILED: {problem}" for problem in problems]
        sys.exit("\n".join([*failures, "If the change is intended, run this command again with --save."]))


if __name__ == "__main__":
    main()
