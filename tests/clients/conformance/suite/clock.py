"""The clock for all events, and a monitor for stalls of this host."""

from __future__ import annotations

import asyncio
import time

#: The interval between two readings of the clock, in seconds.
POLL_SECONDS = 0.02


def now() -> int:
    """Returns the milliseconds since boot, including suspended time."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


class StallMonitor:
    """Records the periods in which the host was too busy to run this process.

    A client that was stalled too cannot be expected to report a loss in time.
    """

    def __init__(self) -> None:
        #: The end time and the duration of each stall, in milliseconds.
        self._stalls: list[tuple[int, int]] = []

    async def run(self) -> None:
        """Monitors the clock until it is cancelled."""
        before = now()
        while True:
            await asyncio.sleep(POLL_SECONDS)
            after = now()
            if after - before > 5 * POLL_SECONDS * 1000:
                self._stalls.append((after, after - before))
            before = after

    def longest(self, since: int, until: int) -> int:
        """Returns the longest stall between two times, in milliseconds."""
        return max((span for at, span in self._stalls if since <= at <= until + span), default=0)
