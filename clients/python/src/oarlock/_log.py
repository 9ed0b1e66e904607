"""Logs the client's warnings on a dedicated thread.

Logging can block: a pipe is full, the terminal was stopped with Ctrl-S, a handler is slow, or the
main thread holds a handler's mutex. The thread that renews leases must never block on that, so it
only appends to a queue.
"""

from __future__ import annotations

import _thread
import atexit
import logging
import os
import queue
from functools import partial
from typing import Callable

from ._event import OneShotEvent

log = logging.getLogger("oarlock")

#: Maximum number of queued warnings. Further warnings are dropped while logging blocks.
LINES_MAX = 1000
#: At interpreter exit, queued warnings get this many seconds to be written.
FLUSH_SECONDS_MAX = 1.0


class _Writer:
    """The queue of warnings, and the thread that writes them."""

    def __init__(self) -> None:
        self._lines: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._runs = False

    def put(self, line: Callable[[], object]) -> None:
        if self._lines.qsize() >= LINES_MAX:
            return
        self._lines.put(line)
        if not self._runs:
            self._runs = True
            try:
                # `threading.Thread` takes a mutex that the main thread may hold.
                _thread.start_new_thread(self._write, ())
            except RuntimeError:
                # The system is out of threads. The next warning tries again.
                self._runs = False

    def _write(self) -> None:
        try:
            while True:
                self._lines.get()()
        finally:
            # A log handler raised, which Python reports. The next warning starts a new thread.
            self._runs = False

    def flush(self) -> None:
        if self._runs:
            written = OneShotEvent()
            self._lines.put(written.set)
            written.wait(FLUSH_SECONDS_MAX)


class _Process:
    """Per-process state. A forked child does not inherit the writer thread."""

    writer = _Writer()

    @classmethod
    def forked(cls) -> None:
        cls.writer = _Writer()


def warn(text: str, *values: object) -> None:
    """Queues a warning. Never blocks."""
    _Process.writer.put(partial(log.warning, text, *values))


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_Process.forked)
atexit.register(lambda: _Process.writer.flush())
