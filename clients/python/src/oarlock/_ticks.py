"""Ticks: the scheduled starts of a job that runs on only one of multiple hosts.

The client reports the period and its start time, and the cluster decides which starts belong to the
same tick.

A start whose grant is late must not acquire again: the cluster would report its own tick as taken,
and `once` would return `False` although no host runs the job.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

from ._durations import Duration, milliseconds, seconds
from ._errors import LockHeld
from ._log import warn

PERIOD_MIN, PERIOD_MAX = 1.0, 366 * 86_400.0
#: The metadata key that marks a scheduled run which has a minimum hold time in place of a tick, as
#: that of a shared lock does.
_ONCE_KEY = "oarlock.once"


@dataclass(frozen=True)
class Tick:
    """One start of a scheduled job."""

    #: The seconds between two ticks.
    period: float
    #: The Unix time of the start. It is read once, so that all retries refer to the same tick.
    started: float

    @classmethod
    def now(cls, every: Duration) -> Tick:
        """Validates the period, and returns a start at the current time."""
        return cls(seconds(every, "every", PERIOD_MIN, PERIOD_MAX), time.time())

    def fields(self) -> dict[str, Any]:
        """Returns the value of `once` in the request body."""
        return {"period_ms": milliseconds(self.period), "started_ms": milliseconds(self.started)}


class TickTakenError(LockHeld):
    """Another client runs or ran the job. `once` returns `False` instead of raising this."""


def raise_if_taken(rejected: LockHeld) -> None:
    """Raises `TickTakenError` if a rejection means that another client runs or ran the job.

    Any other rejection means that no client does, and must reach the caller.
    """
    problem = rejected.problem
    if rejected.type == "lock-held":
        metadata = [holder.get("metadata") or {} for holder in problem.get("holders") or []]
        is_running = any(_ONCE_KEY in it for it in metadata)
        if previous := problem.get("tick"):
            text = "skipping this run of `%s`: %s is still running the previous one"
            warn(text, problem.get("lock"), previous.get("owner"))
        elif not is_running and not problem.get("in_shortest_hold"):
            return
    elif rejected.type != "tick-done":
        return
    raise TickTakenError(str(rejected), problem) from rejected
