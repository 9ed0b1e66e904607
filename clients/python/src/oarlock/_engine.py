"""The background thread of this process: one event loop for all clients, connections and locks.

A lock is renewed here, so neither a busy program nor a blocked event loop of its own can lose it.
Work is handed over as functions; its end, clean-up included, is seen in the thread that waits.

After a fork the child has no such thread, and starts one of its own when it asks for something.
What it inherited stays untouched: the sockets and the selector are shared with the parent.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import threading
from collections.abc import Coroutine
from typing import Any, Callable, Generic, TypeVar

from ._loop import BackgroundLoop
from ._nodes import Nodes
from ._once import Once
from ._settings import Settings, Source

T = TypeVar("T")

#: At the exit of Python, locks that are being given back have so many seconds.
EXIT_SECONDS_MAX = 3.0


class Work(Generic[T]):
    """A coroutine function that runs in the background."""

    def __init__(self, engine: Engine, function: Callable[[], Coroutine[Any, Any, T]]) -> None:
        #: Happens when the coroutine has ended, clean-up included.
        self.ended = Once()
        self._engine = engine
        self._function = function
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> Work[T]:
        """Hands it over. Callable from any thread."""
        self._engine.loop.call_soon_threadsafe(self.task)
        return self

    def task(self) -> asyncio.Task[T]:
        """Returns the task that does it, which begins with the first call. Runs in the loop."""
        if self._task is None:
            self._task = self._engine.loop.create_task(self._function())
            self._task.add_done_callback(self._end)
            # The loop alone would forget it.
            self._engine.working.add(self)
        return self._task

    def cancel(self) -> None:
        """Stops work that has begun, unless it has ended. Callable from any thread."""
        self._engine.loop.call_soon_threadsafe(lambda: self.task().cancel())

    def _end(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            # Marks the error as seen: a caller that gave up does not ask for it.
            task.exception()
        self._engine.working.discard(self)
        self.ended.happen()

    @property
    def was_cancelled(self) -> bool:
        """Whether it was ended before it had a result."""
        return self._task is not None and self._task.cancelled()

    @property
    def succeeded(self) -> bool:
        """Whether there is a result."""
        task = self._task if self.ended.has_happened else None
        return task is not None and not task.cancelled() and task.exception() is None

    def result(self) -> T:
        """Returns the result of work that has ended, or raises its error."""
        assert self._task is not None, "work that has ended had begun"
        return self._task.result()


class Engine:
    """The loop, its thread, and the nodes that clients speak to."""

    def __init__(self) -> None:
        self.loop = BackgroundLoop()
        #: Everything that runs.
        self.working: set[Work[Any]] = set()
        #: Tasks that give locks back. The exit of Python waits for them.
        self.ending: set[asyncio.Task[Any]] = set()
        self._nodes: dict[Source, Nodes] = {}
        threading.Thread(target=self._run, name="oarlock", daemon=True).start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        while not self.loop.is_closed():
            # Some programs raise errors in all of their threads. The renewals go on.
            with contextlib.suppress(BaseException):
                self.loop.run_forever()

    def nodes(self, settings: Settings) -> Nodes:
        """Returns the nodes for these settings. Runs in the loop."""
        if settings.source not in self._nodes:
            self._nodes[settings.source] = Nodes(settings)
        nodes = self._nodes[settings.source]
        nodes.connections.access.offer(settings)
        return nodes

    async def settle(self) -> None:
        """Returns when the locks are given back that the program gave back before."""
        if self.ending:
            await asyncio.wait(self.ending)


class _Process:
    """What this process has: at most one engine."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.engine: Engine | None = None
        #: Engines of the parents. Kept, because closing one would disturb its owner.
        self.inherited: list[Engine] = []

    def forked(self) -> None:
        """Runs in a new child."""
        self.lock = threading.RLock()
        if self.engine is not None:
            # The copies of the parent's tasks never end; asyncio would report that at the exit.
            self.engine.loop.set_exception_handler(lambda _loop, _context: None)
            self.inherited.append(self.engine)
            self.engine = None

    def exit(self) -> None:
        """Runs at the exit of Python, while the background thread still works."""
        if self.engine is not None:
            Work(self.engine, self.engine.settle).begin().ended.wait(EXIT_SECONDS_MAX)


_process = _Process()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_process.forked)
atexit.register(_process.exit)


def engine() -> Engine:
    """Returns the engine of this process, and starts it if there is none."""
    with _process.lock:
        if _process.engine is None:
            _process.engine = Engine()
        return _process.engine
