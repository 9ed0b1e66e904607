"""A one-shot event that is safe in threads and signal handlers.

It takes no mutex, because the background thread must never wait for one that the main thread holds.
A signal handler can interrupt the main thread anywhere and release a lock, which needs the
background thread. `threading.Event` and `concurrent.futures.Future` would deadlock in that case.
"""

from __future__ import annotations

import contextlib
import queue
import time
from typing import Callable


class OneShotEvent:
    """Calls its listeners when it is set. A listener that is added later is called immediately."""

    def __init__(self) -> None:
        self.is_set = False
        self._listeners: list[Callable[[], object]] = []

    def set(self) -> None:
        """Sets the event, and calls all listeners on this thread."""
        self.is_set = True
        self._call()

    def listen(self, listener: Callable[[], object]) -> None:
        """Registers a listener, which is called exactly once."""
        self._listeners.append(listener)
        # `set` may have run concurrently. Whichever side pops the listener calls it.
        if self.is_set:
            self._call()

    def unlisten(self, listener: Callable[[], object]) -> None:
        """Removes a listener."""
        with contextlib.suppress(ValueError):
            self._listeners.remove(listener)

    def _call(self) -> None:
        while True:
            try:
                listener = self._listeners.pop(0)
            except IndexError:
                return
            listener()

    def wait(self, timeout: float) -> bool:
        """Waits for at most `timeout` seconds, and returns whether the event is set."""
        happened: queue.SimpleQueue[None] = queue.SimpleQueue()

        def listener() -> None:
            happened.put(None)

        self.listen(listener)
        ends = time.monotonic() + timeout
        try:
            with contextlib.suppress(queue.Empty):
                happened.get(timeout=max(ends - time.monotonic(), 0))
        finally:
            self.unlisten(listener)
        return self.is_set
