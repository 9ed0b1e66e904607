"""Logs the client's warnings on a dedicated thread.

Logging can block: a pipe is full, the terminal was stopped with Ctrl-S, a handler is slow, or the
main thread holds a handler's mutex. The thread that renews leases must never block on that, so it
only appends to a queue.

Under gevent and eventlet, a greenlet writes the warnings instead, because the patched mutexes and
sockets of the log handlers belong to the program's own thread.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
from _queue import Empty, SimpleQueue
from collections.abc import Callable
from functools import partial

from ._escape import escape_line
from ._event import OneShotEvent
from ._green import main_hub
from ._native import start_thread

log = logging.getLogger("oarlock")

#: Maximum number of queued warnings. Further warnings are dropped while logging blocks.
LINES_MAX = 1000
#: At interpreter exit, queued warnings get this many seconds to be written.
FLUSH_SECONDS_MAX = 1.0


class _Writer:
    """The queue of warnings, and the thread that writes them."""

    def __init__(self) -> None:
        self._lines: SimpleQueue[Callable[[], object]] = SimpleQueue()
        self._runs = False

    def put(self, line: Callable[[], object]) -> None:
        if self._lines.qsize() >= LINES_MAX:
            return
        self._lines.put(line)
        if self._runs:
            return
        if hub := main_hub():
            hub.spawn(self._write_queued)
            return
        self._runs = True
        try:
            start_thread(self._write_forever)
        except RuntimeError:
            # The system is out of threads. The next warning tries again.
            self._runs = False

    def _write_queued(self) -> None:
        with contextlib.suppress(Empty):
            while _writers.get(os.getpid()) is self:
                self._lines.get_nowait()()

    def _write_forever(self) -> None:
        try:
            while True:
                self._lines.get()()
        finally:
            # A log handler raised, which Python reports. The next warning starts a new thread.
            self._runs = False


#: The writer of each process, by process ID. A forked child does not inherit the parent's thread.
_writers: dict[int, _Writer] = {}


def warn(text: str, *values: object) -> None:
    """Queues a warning. Never blocks. A value may be the text of another client."""
    safe = (escape_line(value) if isinstance(value, str) else value for value in values)
    _writers.setdefault(os.getpid(), _Writer()).put(partial(log.warning, text, *safe))


@atexit.register
def _flush() -> None:
    if writer := _writers.get(os.getpid()):
        written = OneShotEvent()
        writer.put(written.set)
        written.wait(FLUSH_SECONDS_MAX)


if hasattr(os, "register_at_fork"):
    # The child may have the process ID of an ancestor that has exited.
    os.register_at_fork(after_in_child=_writers.clear)
