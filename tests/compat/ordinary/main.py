"""Checks that a new build serves ordinary clients no worse than an old one.

A guard, a retry or a timeout can protect against a rare fault, and yet harm clients in a healthy cluster.
This test runs a cluster of each build at the same time, with the same delays. The clients of every protocol
connect to the leader, to a follower and to HAProxy. The test fails if the new build has more errors or stuck
locks under any condition, or if a request takes more round trips.

A condition takes about 20 s, or a minute if a difference needs to be confirmed, and the whole test 4 to 8
minutes. Both builds get the Python library and cluster/haproxy.cfg of this checkout, and long Raft
timeouts. Changes to those are not compared.

    conditions.py   the latency, jitter, slow syncs and stalls
    clients.py      the clients
    deployment.py   the cluster of one build
    failures.py     counts errors and stuck locks
    verdict.py      tells a regression from chance
    round_trips.py  counts round trips
"""

import argparse
import os
import shlex
import shutil
import sys

import failures
import round_trips
from conditions import CONDITIONS
from deployment import Builds

NAMES = [condition.name for condition in (*CONDITIONS, round_trips.CONDITION)]


def executable(path: str) -> str:
    path = os.path.abspath(path)
    if shutil.which(path) is None:
        raise argparse.ArgumentTypeError(f"{path} is not an executable file")
    return path


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=executable, help="the binary of the previous release")
    parser.add_argument("new", type=executable, help="the binary under test, built with the same profile")
    parser.add_argument(
        "--only", nargs="+", choices=NAMES, default=NAMES, metavar="CONDITION", help=f"any of: {', '.join(NAMES)}"
    )
    parser.add_argument("--seconds", type=int, default=12, help="the length of a round; longer finds rarer failures")
    options = parser.parse_args()
    if not 1 <= options.seconds <= 600:
        parser.error("--seconds must be from 1 to 600")
    return options


def main() -> int:
    options = parse_options()
    builds = Builds(options.old, options.new)
    regressions: dict[str, list[str]] = {}

    if conditions := [condition for condition in CONDITIONS if condition.name in options.only]:
        print(failures.HEADER, flush=True)
        for condition in conditions:
            regressions[condition.name] = failures.compare(builds, condition, options.seconds)
        print()

    if round_trips.CONDITION.name in options.only:
        print(round_trips.HEADER, flush=True)
        regressions[round_trips.CONDITION.name] = round_trips.compare(builds)
        print()

    failed = [name for name, messages in regressions.items() if messages]
    if not failed:
        print(f"passed: {builds.new} is no worse than {builds.old}")
        return 0

    for name in failed:
        for message in regressions[name]:
            print(f"FAILED: {message}")
    command = ["tests/compat/ordinary/run", *builds, "--seconds", str(options.seconds), "--only", *failed]
    print(f"repeat with: {shlex.join(command)}")
    return 1


if __name__ == "__main__":
    sys.exit(main())
