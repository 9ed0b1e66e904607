"""Runs all clients under one condition, and compares the errors and the stuck locks of the builds."""

import math
import random
import threading
import time
import uuid
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import verdict
from clients import CLIENTS, Client, Connections
from conditions import CALM, HAPROXY, PLACES, STALL_PERIOD_S, STALL_S, Condition
from deployment import Builds, Deployment, concurrently, deploy
from testbed import TIMEOUT_S, Node
from verdict import Difference, Rate

#: The limit of one client's cycles in a round.
CYCLES_MAX = 10_000
#: A lock is stuck if it is still held when no lock has been released for this long, without any delays.
QUIET_S = 2.0
POLL_INTERVAL_S = 0.2

MEASURES = ERRORS, STUCK = "errors", "stuck"


class Group(NamedTuple):
    """The cycles that are compared together."""

    client: str
    place: str


@dataclass
class Cycle:
    """One acquire and release, and how it ended."""

    group: Group
    #: The last part of the lock's name, to which each protocol adds its prefix.
    name: str
    error: str | None = None
    is_stuck: bool = False


class Round(NamedTuple):
    """The cycles of both builds."""

    old: list[Cycle]
    new: list[Cycle]

    def difference(self, group: Group, measure: str) -> Difference:
        def rate(cycles: list[Cycle]) -> Rate:
            selected = [cycle for cycle in cycles if group in (cycle.group, TOTAL)]
            failures = sum(cycle.is_stuck if measure == STUCK else cycle.error is not None for cycle in selected)
            return Rate(failures, len(selected))

        return Difference(rate(self.old), rate(self.new))


#: All cycles together. Their sum shows a rare failure that no single client has often enough.
TOTAL = Group("all", "all")
GROUPS = (TOTAL, *(Group(client.name, place) for client in CLIENTS for place in PLACES))

ROW = "{:<16} {:<18} {:<9} {:>10} {:>10} {:>10} {:>10}  {}"
HEADER = ROW.format("condition", "client", "at", "errors old", "new", "stuck old", "new", "").rstrip()


def compare(builds: Builds, condition: Condition, duration_s: float) -> list[str]:
    """Prints the total, and a row for each client that had a failure. Returns the regressions."""
    rounds: list[Round] = []

    def differences(group: Group, measure: str) -> list[Difference]:
        return [each.difference(group, measure) for each in rounds]

    for _ in range(verdict.ROUNDS):
        rounds.append(run_round(builds, condition, duration_s))
        if not any(verdict.is_suspicious(differences(group, measure)) for group in GROUPS for measure in MEASURES):
            break

    regressions = []
    for group in GROUPS:
        sums = {measure: verdict.add_rounds(differences(group, measure)) for measure in MEASURES}
        worse = [measure for measure in MEASURES if verdict.is_regression(differences(group, measure))]
        rates = [rate for difference in sums.values() for rate in difference]
        if group == TOTAL or any(rate.failures for rate in rates):
            print(ROW.format(condition.name, *group, *map(str, rates), "WORSE" if worse else "").rstrip(), flush=True)

        for measure in worse:
            old, new = sums[measure]
            what = "stuck locks" if measure == STUCK else f"errors, such as {most_common_error(rounds, group)},"
            who = "all clients together" if group == TOTAL else f"{group.client} at {group.place}"
            regressions.append(f"{condition.name}: {who}: {what} in {new} cycles; the old build has {old}")
    return regressions


def most_common_error(rounds: Sequence[Round], group: Group) -> str:
    cycles = (cycle for each in rounds for cycle in each.new if group in (cycle.group, TOTAL))
    return repr(Counter(cycle.error for cycle in cycles if cycle.error).most_common(1)[0][0])


def run_round(builds: Builds, condition: Condition, duration_s: float) -> Round:
    with deploy(builds) as deployments:
        return Round(*concurrently(lambda deployment: run_clients(deployment, condition, duration_s), deployments))


def run_clients(deployment: Deployment, condition: Condition, duration_s: float) -> list[Cycle]:
    """Runs every client at every place for the duration, and returns their cycles."""
    deployment.set_delays(condition)
    stop = threading.Event()
    workers = [
        Worker(deployment, client, place, stop) for client in CLIENTS for place in PLACES for _ in range(client.copies)
    ]
    try:
        for worker in workers:
            worker.start()
        if condition.stalled_place is None:
            time.sleep(duration_s)
        else:
            stall_repeatedly(deployment.nodes[condition.stalled_place], duration_s)
    finally:
        stop.set()

    for worker in workers:
        worker.join(TIMEOUT_S)
        if not worker.has_finished:
            raise RuntimeError(f"{worker.name} did not finish with {deployment.cluster.program}")
    # This also raises if a node has exited, which clients at other nodes might not notice.
    deployment.cluster.wait_until_ready()
    if not deployment.has_same_leader():
        print(f"note: {deployment.cluster.program} changed its leader during a round of {condition.name}")

    deployment.set_delays(CALM)
    cycles = [cycle for worker in workers for cycle in worker.cycles]
    stuck_names = wait_for_releases(deployment, {cycle.name for cycle in cycles})
    for cycle in cycles:
        cycle.is_stuck = cycle.name in stuck_names
    return cycles


def stall_repeatedly(node: Node, duration_s: float) -> None:
    for _ in range(math.ceil(duration_s / STALL_PERIOD_S)):
        time.sleep(STALL_PERIOD_S - STALL_S)
        node.pause()
        try:
            time.sleep(STALL_S)
        finally:
            node.resume()


def wait_for_releases(deployment: Deployment, names: set[str]) -> set[str]:
    """Waits for the releases that are still on their way, and returns the names that stay held."""
    changed_at = time.monotonic()
    for _ in range(int(TIMEOUT_S / POLL_INTERVAL_S)):
        polled_at = time.monotonic()
        held = names & {lock.rpartition("/")[2] for lock in deployment.held_locks()}
        if held != names:
            names, changed_at = held, time.monotonic()
        if not names or polled_at >= changed_at + QUIET_S:
            break
        time.sleep(POLL_INTERVAL_S)
    return names


class Worker(threading.Thread):
    """Repeats the cycle of one client at one place, until `stop` is set."""

    def __init__(self, deployment: Deployment, client: Client, place: str, stop: threading.Event) -> None:
        super().__init__(name=f"{client.name} at {place}", daemon=True)
        self.cycles: list[Cycle] = []
        self.has_finished = False
        self._address = deployment.addresses[place]
        self._client = client
        self._place = place
        self._stop_event = stop

    def run(self) -> None:
        with Connections(self._address) as connections:
            # The clients do not all start at the same moment.
            self._stop_event.wait(self._random_pause_s() / 2)
            for _ in range(CYCLES_MAX):
                cycle = self._run_cycle(connections)
                self.cycles.append(cycle)

                # Behind HAProxy, a lasting connection could reach the leader of one build and a follower
                # of the other. New connections spread the cycles over all nodes.
                if cycle.error is not None or self._place == HAPROXY:
                    connections.close()
                if self._stop_event.wait(self._random_pause_s()):
                    break
        self.has_finished = True

    def _random_pause_s(self) -> float:
        """Returns a pause that keeps the client out of step with the stalls and with other clients."""
        return random.uniform(0, 2 * self._client.pause_s)

    def _run_cycle(self, connections: Connections) -> Cycle:
        cycle = Cycle(Group(self._client.name, self._place), uuid.uuid4().hex)
        try:
            list(self._client.cycle(connections, cycle.name))
        except Exception as error:
            cycle.error = f"{type(error).__name__}: {error}".replace(cycle.name, "NAME")[:120]
        return cycle
