"""Decides the order in which the background event loop runs its callbacks.

asyncio runs all ready callbacks in turn, and a request needs about 20 turns. In a process that gets
little CPU time, or whose other threads compete for the GIL, one turn through 100 acquires can take
seconds. A renewal among them would be too late, and all acquires would time out together. The loop
therefore has three priorities:

    urgent      renewals of held locks, including the reads from their connections
    ordinary    all other calls that have started
    new         calls that have not started

A renewal thus waits for at most one time slice whenever a timer or a response wakes it. A new call
starts only when the others are waiting for the network, so a slow process runs few calls at once,
on few connections, and finishes them.

TLS and waiting for a lock need the GIL more often. Beside threads that compute in Python, they gain
most from a shorter `sys.setswitchinterval`, such as 0.0005.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict, deque
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass

from . import _clock

#: Bounds of a time slice in seconds, after which the loop checks its timers and sockets. Each check
#: releases the GIL, so a slice lasts `SLICE_PER_CHECK` times as long as the check before it.
SLICE_MIN, SLICE_MAX, SLICE_PER_CHECK = 0.02, 0.25, 4
#: A loop that is never idle, for example because of a busy watch, starts a call at this interval.
START_INTERVAL_MAX = 0.25


@dataclass
class Priority:
    """The priority of a task, and of the tasks and callbacks that it creates."""

    is_urgent: bool = False


_priority: ContextVar[Priority] = ContextVar("oarlock_priority")
_ORDINARY = Priority()


def is_urgent() -> bool:
    """Returns whether the running task or callback is urgent."""
    return _priority.get(_ORDINARY).is_urgent


def set_priority(*, is_urgent: bool) -> Priority:
    """Gives the running task or callback a priority, which can be changed through the result."""
    priority = Priority(is_urgent)
    _priority.set(priority)
    return priority


class RunQueue:
    """The callbacks that are ready to run, and the calls that have not started."""

    def __init__(self) -> None:
        # Ordered sets, because the loop reports a readable socket again until its callback has run.
        self._urgent: OrderedDict[asyncio.Handle, None] = OrderedDict()
        self._ordinary: OrderedDict[asyncio.Handle, None] = OrderedDict()
        #: Any thread may append to these. Releases start before the other calls.
        self.new_releases: deque[Callable[[], object]] = deque()
        self.new_calls: deque[Callable[[], object]] = deque()
        #: The functions to call at the end of the time slice.
        self.after_slice: deque[Callable[[], object]] = deque()
        #: Increases with every time slice.
        self.progress = 0
        self._started_at = 0.0
        #: The end of the last slice, if that has left work undone.
        self._interrupted_at = math.inf

    def __bool__(self) -> bool:
        ready = self._urgent or self._ordinary
        return bool(ready or self.new_releases or self.new_calls or self.after_slice)

    def add(self, handle: asyncio.Handle) -> None:
        """Queues a callback with the priority of its context."""
        priority = handle._context.get(_priority, _ORDINARY)  # type: ignore[attr-defined]
        (self._urgent if priority.is_urgent else self._ordinary)[handle] = None

    def run_slice(self) -> None:
        """Runs callbacks and starts calls until none is left, or the time slice is over."""
        self.progress += 1
        began = _clock.monotonic()
        check_seconds, self._interrupted_at = began - self._interrupted_at, math.inf
        ends = began + min(max(SLICE_PER_CHECK * check_seconds, SLICE_MIN), SLICE_MAX)
        while (now := _clock.monotonic()) < ends:
            new = self.new_releases or self.new_calls
            may_start = not self._ordinary or now > self._started_at + START_INTERVAL_MAX
            if new and may_start and not self._urgent:
                self._started_at = now
                new.popleft()()
            elif ready := self._urgent or self._ordinary:
                handle, _ = ready.popitem(last=False)
                if not handle.cancelled():
                    handle._run()
            else:
                break
        else:
            self._interrupted_at = now
        while self.after_slice:
            self.after_slice.popleft()()
