"""Compares the number of round trips between the nodes that each step of each client takes.

One client runs at a time, so that no write waits for another. The injected round trip is much longer than
the work of a node. A busy host only adds time, so the lower quartile of a step's times shows its round
trips. The minimum would not do, because a read sometimes saves a round trip by luck. HAProxy is left out,
because it only chooses between the leader and a follower.
"""

import math
import random
import time
import uuid
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from clients import CLIENTS, Client, Connections
from conditions import FOLLOWER, LEADER, Condition
from deployment import Builds, Deployment, concurrently, deploy

CONDITION = Condition("round-trips", round_trip_ms=200)

#: The cycles of a client in the first round, and in the round that confirms a difference.
CYCLES_PER_ROUND = (4, 8)
#: The increase, in round trips, that counts as one more.
INCREASE_MIN = 0.6
#: A random pause of up to a heartbeat interval keeps the cycles out of step with the heartbeats.
PAUSE_S_MAX = 0.3

ROW = "{:<18} {:<9} {}"
HEADER = ROW.format("client", "at", "round trips of each step, old/new")


class Subject(NamedTuple):
    """A client at a place."""

    client: Client
    place: str


#: The round trips of each step. A step that never succeeded is missing.
Steps = dict[str, float]


def compare(builds: Builds) -> list[str]:
    """Prints a row for each client and place, and returns the regressions."""
    subjects = [Subject(client, place) for client in CLIENTS if client.reads_replies for place in (LEADER, FOLLOWER)]
    results: dict[Subject, tuple[Steps, Steps]] = {}

    # Only the suspects are measured again, with new clusters.
    suspects = subjects
    for cycles in CYCLES_PER_ROUND:
        if suspects:
            results |= run_round(builds, suspects, cycles)
            suspects = [subject for subject in suspects if slower_steps(*results[subject])]

    regressions = []
    for subject, (old, new) in results.items():
        name, place = subject.client.name, subject.place
        steps = ", ".join(f"{step} {old.get(step, math.inf):.1f}/{new.get(step, math.inf):.1f}" for step in old | new)
        print(ROW.format(name, place, steps + ("  WORSE" if subject in suspects else "")), flush=True)
        regressions += [
            f"{CONDITION.name}: {step} of {name} at {place} takes {new.get(step, math.inf):.1f}, not {old[step]:.1f}"
            for step in slower_steps(old, new)
        ]
    return regressions


def slower_steps(old: Steps, new: Steps) -> list[str]:
    return [step for step in old if new.get(step, math.inf) >= old[step] + INCREASE_MIN]


def run_round(builds: Builds, subjects: Sequence[Subject], cycles: int) -> dict[Subject, tuple[Steps, Steps]]:
    with deploy(builds) as deployments:
        concurrently(lambda deployment: deployment.set_delays(CONDITION), deployments)
        results = {subject: measure_both(deployments, subject, cycles) for subject in subjects}
        if not all(deployment.has_same_leader() for deployment in deployments):
            print(f"note: a leader changed during a round of {CONDITION.name}")
    return results


def measure_both(deployments: Sequence[Deployment], subject: Subject, cycles: int) -> tuple[Steps, Steps]:
    old, new = concurrently(lambda deployment: measure(deployment, subject, cycles), deployments)
    return old, new


def measure(deployment: Deployment, subject: Subject, cycles: int) -> Steps:
    times_s: defaultdict[str, list[float]] = defaultdict(list)
    with Connections(deployment.addresses[subject.place]) as connections:
        for _ in range(cycles):
            time.sleep(random.uniform(0, PAUSE_S_MAX))
            started_at = time.monotonic()
            try:
                for step in subject.client.cycle(connections, uuid.uuid4().hex):
                    now = time.monotonic()
                    times_s[step].append(now - started_at)
                    started_at = now
            except Exception:
                # The condition `latency` compares the errors at the same round trip.
                connections.close()

    return {step: 1000 * sorted(times)[len(times) // 4] / CONDITION.round_trip_ms for step, times in times_s.items()}
