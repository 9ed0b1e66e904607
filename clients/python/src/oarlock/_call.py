"""The state that all requests of one call share.

An acquire can consist of many requests: a first one without a wait, a waiting one, and more after
a late grant. One deadline covers all of them.
"""

from __future__ import annotations

from . import _clock


class Call:
    """One call of the program, or one renewal, release or watch. Times are on the monotonic clock.

    `timeout` is the time for a request, and `wait` is the time that the call may spend in a queue.
    """

    def __init__(self, timeout: float, wait: float = 0) -> None:
        self.timeout = timeout
        self.wait_ends = _clock.monotonic() + wait
        #: The deadline of the whole call.
        self.ends = self.wait_ends + timeout

    @property
    def left(self) -> float:
        """The seconds until the deadline."""
        return self.ends - _clock.monotonic()

    @property
    def wait_left(self) -> float:
        """The seconds for which the call may still wait in a queue."""
        return max(self.wait_ends - _clock.monotonic(), 0)

    def request_ends(self, wait: float = 0) -> float:
        """Returns the deadline of a request that starts now, and waits for `wait` seconds."""
        return min(_clock.monotonic() + wait + self.timeout, self.ends)
