"""What a request asks for besides its locks: the coordination of deployments."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from ._durations import Duration, milliseconds, seconds

MAX_HOLD_LEAST, MAX_HOLD_MOST = 1.0, 366 * 86_400.0
MIN_HOLD_MOST = MAX_HOLD_MOST
#: A job that runs once per tick closes its lock for this part of it. The rest allows for drift.
TICK_CLOSED_PART = 0.9
TICK_LEAST = 1.0
PRIORITY_MOST = 9


@dataclass(frozen=True)
class Terms:
    """Terms of a request. All nodes have to know them, since release 0.2.

    build: the number of the build that is deployed. It replaces older builds that wait, and no
        older one follows it: those raise `Refused` of the type `superseded`.
    priority: 0 to 9; greater ones are served first.
    max_hold, min_hold: in seconds; the lock is lost after the first, and closed to others until
        the second is over. The holder hears of the loss a third of the TTL before.
    any: `True` takes one of the locks, the first that is free. A number takes so many of them, all
        in one step.
    under: the lease id of a freeze, which then does not keep this client out.
    override: why the request passes all freezes and newer builds; needs the right `force`.
    reason: why the program wants the lock; others read it when they are refused or wait.
    """

    build: int | None = None
    priority: int | None = None
    max_hold: Duration | None = None
    min_hold: Duration | None = None
    any: bool | int = False
    under: str | None = None
    override: str | None = None
    reason: str | None = None

    def __post_init__(self) -> None:
        for what, number in (("build", self.build), ("priority", self.priority)):
            if number is not None and (isinstance(number, bool) or not isinstance(number, int)):
                raise TypeError(f"{what} is a whole number, not {number!r}")
            if number is not None and number < 0:
                raise ValueError(f"{what} is at least 0, not {number}")
        if self.priority is not None and self.priority > PRIORITY_MOST:
            raise ValueError(f"priority is at most {PRIORITY_MOST}, not {self.priority}")
        if self._count is not None and self._count < 1:
            raise ValueError(f"any is True or a number of locks, at least 1, not {self.any}")
        if self.under is not None and self.override is not None:
            raise ValueError("under passes one freeze and override all of them: give one")
        self.fields()

    @property
    def _count(self) -> int | None:
        return self.any if type(self.any) is int else None

    def fields(self) -> dict[str, Any]:
        """Returns the fields that the API has for this."""
        found: dict[str, Any] = {
            "build": self.build,
            "priority": self.priority,
            "any": True if self.any else None,
            "count": self._count,
            "under": self.under,
            "override": self.override,
        }
        if self.max_hold is not None:
            longest = seconds(self.max_hold, "max_hold", MAX_HOLD_LEAST, MAX_HOLD_MOST)
            found["max_hold_ms"] = milliseconds(longest)
        if self.min_hold is not None:
            found["min_hold_ms"] = milliseconds(
                seconds(self.min_hold, "min_hold", 0, MIN_HOLD_MOST)
            )
        return {name: value for name, value in found.items() if value is not None}


def once_per(every: Duration, terms: Terms | None) -> Terms:
    """Returns the terms of a job that runs once in so many seconds."""
    if terms is not None and not isinstance(terms, Terms):
        raise TypeError(f"terms are oarlock.Terms, not {terms!r}")
    if terms is not None and terms.min_hold is not None:
        raise ValueError("once sets min_hold itself, from every")
    closed = seconds(every, "every", TICK_LEAST, MIN_HOLD_MOST) * TICK_CLOSED_PART
    return replace(terms or Terms(), min_hold=closed)
