"""Checks that a node's memory and disk usage depend on its live data, and not on its past.

Each case rewrites a few MB of live data until it has written ten times a node's recommended memory. The
three nodes have default settings, and the kernel limits each to that memory. Meanwhile, a follower
falls behind until it needs a snapshot, a backup is taken, and nodes are restarted and killed.

A case fails if a node dies, a write is rejected, a holder loses its lock, or the final data is not what
was written. It also fails if memory or disk usage exceeds the formulas of docs/operations/sizing.md, or
does not level off.

    case.py        the steps of a case
    writers.py     the kinds of data, and the locks that are held beside them
    load.py        sends the writes, through `connection.py`
    usage.py       the samples, the formulas and the tolerances
    cgroups.py     the memory limits
"""

import argparse
import contextlib
import shlex
import signal
import sys
import time
from pathlib import Path

from case import Case
from cgroups import Cgroup, own_cgroup
from testbed import RejectedError, binary
from usage import MEMORY_LIMIT_BYTES, MIB
from writers import CaseError, MetadataWriter, RedisWriter, TerraformWriter, ValueWriter, Writer

VOLUME_BYTES = 10 * MEMORY_LIMIT_BYTES
#: The held locks of the size "Small".
HELD_LOCKS = 10_000

KINDS: dict[str, type[Writer]] = {
    "redis": RedisWriter,
    "terraform": TerraformWriter,
    "values": ValueWriter,
    "metadata": MetadataWriter,
}
CASES = {
    name + suffix: (kind, locks) for name, kind in KINDS.items() for suffix, locks in (("", 0), ("+locks", HELD_LOCKS))
}

LEGEND = """\
Sizes are in MiB, and are the peaks of any node. Memory is anonymous memory. It and the disk usage have
one figure for each round. The working set and the total are the cgroup's, and include page cache."""

#: The cells of one case, by their headings.
Row = dict[str, str]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {', '.join(CASES)}; all by default")
    parser.add_argument("--binary", type=Path, help="the oarlock binary, instead of OARLOCK_BIN")
    parser.add_argument(
        "--scale",
        type=float,
        default=1.0,
        help="the share of the full volume; a case writes more if its follower does not yet need a snapshot",
    )
    parser.add_argument("--keep-going", action="store_true", help="run the other cases after a failure")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown case {min(unknown)}; the cases are {', '.join(CASES)}")
    return arguments


def run_case(name: str, parent: Cgroup, program: str, scale: float) -> Row:
    with contextlib.ExitStack() as cleanup:
        case = Case(cleanup, parent, program, *CASES[name])
        started_at = time.monotonic()
        try:
            case.run(int(VOLUME_BYTES * scale))
        except (CaseError, RejectedError, TimeoutError) as error:
            command = shlex.join(["tests/perf/rewrites/run", "--binary", program, "--scale", f"{scale:g}", name])
            failure = f"{name}: FAILED after {mib(case.load.written_bytes)} MiB of writes: {error}"
            print(case.cluster.log_tails(), failure, f"Reproduce it with: {command}", sep="\n", file=sys.stderr)
            result = "FAILED"
        else:
            print(f"{name}: ok", flush=True)
            result = "ok"
        return describe(name, case, time.monotonic() - started_at) | {"result": result}


def describe(name: str, case: Case, duration_s: float) -> Row:
    rounds, peak, allowed = case.monitor.rounds, case.monitor.peak, case.monitor.allowed
    return {
        "case": name,
        "written": mib(case.load.written_bytes),
        "time": f"{duration_s:.0f} s",
        "memory": ", ".join(mib(usage.anonymous) for usage in rounds),
        "memory formula": mib(allowed.memory),
        "working set": mib(peak.working_set),
        "total": mib(peak.total_memory),
        "disk": ", ".join(mib(usage.disk) for usage in rounds),
        "disk formula": mib(allowed.disk),
        "log/": mib(peak.log),
        "snapshots/": mib(peak.snapshots),
        "state/": mib(peak.state),
        "one snapshot": mib(peak.largest_snapshot),
        "slowest renewal": f"{case.holders.slowest_renewal_s:.1f} s",
    }


def mib(size_bytes: int) -> str:
    return f"{size_bytes / MIB:.0f}"


def print_table(rows: list[Row]) -> None:
    lines = [{heading: heading for heading in rows[0]}, *rows]
    widths = {heading: max(len(line[heading]) for line in lines) for heading in rows[0]}
    print(f"\n{LEGEND}\n")
    for line in lines:
        print("  ".join(cell.rjust(widths[heading]) for heading, cell in line.items()))


def main() -> int:
    arguments = parse_arguments()
    program = str(arguments.binary.resolve()) if arguments.binary else binary()
    # A cgroup outlives its processes, so the cleanup must also run if the test is terminated.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    rows = []
    with own_cgroup() as parent:
        for name in arguments.cases or CASES:
            rows.append(run_case(name, parent, program, arguments.scale))
            if rows[-1]["result"] != "ok" and not arguments.keep_going:
                break
    print_table(rows)
    return int(any(row["result"] != "ok" for row in rows))


if __name__ == "__main__":
    sys.exit(main())
