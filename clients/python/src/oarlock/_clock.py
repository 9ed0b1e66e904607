"""The lease clock, and the local deadline until which a client may assume that it holds a lease.

The deadline is the time at which the request was sent, plus the remaining TTL in the response,
minus 1 % for clock drift and a margin of 50 ms. The lease keeps expiring while this host is
suspended, so the clock must include suspended time. `time.monotonic` does not guarantee that on any
platform.
"""

from __future__ import annotations

import math
import sys
import time

#: Safety margin in addition to the 1 % for drift. It covers the 16 ms resolution of the Windows
#: clock.
MARGIN_MS = 50

if sys.platform == "win32":
    import ctypes

    _ticks = ctypes.WinDLL("kernel32").GetTickCount64
    _ticks.restype = ctypes.c_uint64

    def now() -> float:
        """Returns the seconds since boot, including sleep and hibernation."""
        return float(_ticks()) / 1000

elif sys.platform == "darwin":

    def now() -> float:
        """Returns the seconds of a monotonic clock that includes sleep."""
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)

elif hasattr(time, "CLOCK_BOOTTIME"):

    def now() -> float:
        """Returns the seconds since boot, including suspended time."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

else:

    def now() -> float:
        """Returns the seconds of the monotonic clock, the best that this platform offers."""
        return time.monotonic()


def lease_deadline(sent_at: float, remaining_ms: int | None) -> float:
    """Returns the local deadline of a lease, given when the request was sent."""
    if remaining_ms is None:
        return math.inf
    sure_ms = remaining_ms - math.ceil(remaining_ms / 100) - MARGIN_MS
    return sent_at + max(sure_ms, 0) / 1000
