"""Optional acquire parameters for the coordination of deployments."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ._durations import Duration, milliseconds, seconds
from ._jwt import quoted

MAX_HOLD_MIN, MAX_HOLD_MAX = 1.0, 366 * 86_400.0
MIN_HOLD_MAX = MAX_HOLD_MAX
PRIORITY_MAX = 9


@dataclass(frozen=True)
class Terms:
    """Options of an acquire.

    build: the number of the build to deploy. It replaces older builds in the queue, and no older
        build is granted after it. Those requests raise `Refused` with the type `superseded`.
    priority: 0 to 9; higher priorities are served first.
    max_hold: the lock is lost after this many seconds. The loss is reported a third of the TTL
        earlier.
    min_hold: others cannot acquire the lock until this many seconds after the grant.
    any: `True` acquires the first available of the locks. A number acquires that many of them
        atomically.
    under: the lease id of a freeze that this request bypasses.
    override: the reason for bypassing all freezes and newer builds. Requires the permission
        `force`.
    reason: why the program needs the lock. Clients that wait or are rejected see it.
    pipeline: the name of the pipeline that `build` belongs to. Only builds of one pipeline are
        compared.
    """

    build: int | None = None
    priority: int | None = None
    max_hold: Duration | None = None
    min_hold: Duration | None = None
    any: bool | int = False
    under: str | None = None
    override: str | None = None
    reason: str | None = None
    pipeline: str | None = None

    def __post_init__(self) -> None:
        for what, number in (("build", self.build), ("priority", self.priority)):
            if number is not None and (isinstance(number, bool) or not isinstance(number, int)):
                raise TypeError(f"{what} must be an integer, not {quoted(number)}")
            if number is not None and number < 0:
                raise ValueError(f"{what} must be at least 0, not {number}")
        if self.pipeline is not None and not isinstance(self.pipeline, str):
            raise TypeError(f"pipeline must be a string, not {quoted(self.pipeline)}")
        if self.pipeline is not None and self.build is None:
            raise ValueError("pipeline requires build, the number of the build in that pipeline")
        if self.priority is not None and self.priority > PRIORITY_MAX:
            raise ValueError(f"priority must be at most {PRIORITY_MAX}, not {self.priority}")
        if self._count is not None and self._count < 1:
            raise ValueError(f"any must be True or a positive number of locks, not {self.any}")
        if self.under is not None and self.override is not None:
            raise ValueError("pass either under (bypasses one freeze) or override (all), not both")
        self.fields()

    @property
    def _count(self) -> int | None:
        return self.any if type(self.any) is int else None

    def fields(self) -> dict[str, Any]:
        """Returns the corresponding fields of the request body."""
        found: dict[str, Any] = {
            "build": self.build,
            "pipeline": self.pipeline,
            "priority": self.priority,
            "any": True if self.any else None,
            "count": self._count,
            "under": self.under,
            "override": self.override,
        }
        if self.max_hold is not None:
            longest = seconds(self.max_hold, "max_hold", MAX_HOLD_MIN, MAX_HOLD_MAX)
            found["max_hold_ms"] = milliseconds(longest)
        if self.min_hold is not None:
            found["min_hold_ms"] = milliseconds(seconds(self.min_hold, "min_hold", 0, MIN_HOLD_MAX))
        return {name: value for name, value in found.items() if value is not None}
