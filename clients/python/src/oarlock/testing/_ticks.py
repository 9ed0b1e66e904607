"""The cluster's rule for the starts of a scheduled job, from src/lock/rules/ticks.rs.

Each run takes the tick of one period, and no tick is taken twice. That is the period of its start,
or the next one if the start is early. N periods therefore have at most N + 1 runs.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from .. import _clock

#: From this period on, a tick may be `CLOCK_CHANGE_MS` early, as when daylight saving time begins.
CLOCK_CHANGE_PERIOD_MS_MIN = 2 * 3_600_000
CLOCK_CHANGE_MS = 65 * 60_000


@dataclass(frozen=True)
class TickRecord:
    """What a lock stores about a start of a scheduled job."""

    #: The Unix time of the start, by the scheduler's clock.
    started_ms: int
    period_ms: int
    #: Whether the start takes the tick of the next period.
    is_early: bool = False
    arrived: float = field(default_factory=_clock.monotonic)

    @property
    def has_expired(self) -> bool:
        """Whether the record has outlasted the period whose tick it took."""
        kept_ms = self.period_ms * (2 if self.is_early else 1)
        return _clock.monotonic() >= self.arrived + kept_ms / 1000

    def after(self, last: TickRecord) -> TickRecord | None:
        """Returns the record of this start after the last run, or `None` if its tick has run."""
        period_ms, gap_ms = self.period_ms, self.started_ms - last.started_ms
        own_period, offset_ms = divmod(self.started_ms, period_ms)
        taken_period = last.started_ms // period_ms + last.is_early
        tolerance_ms = period_ms // 10

        if own_period > taken_period:
            gap_min_ms = tolerance_ms if offset_ms <= tolerance_ms else period_ms // 2
            return self if gap_ms >= gap_min_ms else None

        has_clock_change = period_ms >= CLOCK_CHANGE_PERIOD_MS_MIN
        skipped_ms = min(CLOCK_CHANGE_MS, period_ms // 2) if has_clock_change else 0
        almost_period_ms = period_ms - max(tolerance_ms, skipped_ms)
        if own_period == taken_period and gap_ms >= almost_period_ms:
            return replace(self, is_early=True)
        return None
