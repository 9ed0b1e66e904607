"""The background thread: one event loop per process, shared by all clients, connections and locks.

Leases are renewed on this thread, so a busy main thread or a blocked application event loop cannot
cause the loss of a lock. The public API submits coroutines as `Work`, and waits until they have
finished, including their cleanup.

A forked child does not inherit the thread, and starts a new one with its first request. It must not
touch the inherited engine, because it shares the sockets and the selector with the parent.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import threading
from collections.abc import Coroutine
from typing import Any, Callable, Generic, TypeVar

from ._event import OneShotEvent
from ._loop import BackgroundLoop
from ._nodes import Nodes
from ._settings import Settings, Source

T = TypeVar("T")

#: At interpreter exit, releases that are in progress get this many seconds to complete.
EXIT_SECONDS_MAX = 3.0


class Work(Generic[T]):
    """A coroutine function that runs on the background thread, and its result."""

    def __init__(self, engine: Engine, function: Callable[[], Coroutine[Any, Any, T]]) -> None:
        #: Set when the coroutine has finished, including its cleanup.
        self.ended = OneShotEvent()
        self._engine = engine
        self._function = function
        self._task: asyncio.Task[T] | None = None

    def begin(self) -> Work[T]:
        """Schedules the work on the background thread. Thread-safe."""
        self._engine.loop.call_soon_threadsafe(self.task)
        return self

    def task(self) -> asyncio.Task[T]:
        """Returns the task, and creates it on the first call. Must run on the background loop."""
        if self._task is None:
            self._task = self._engine.loop.create_task(self._function())
            self._task.add_done_callback(self._end)
            # The event loop references its tasks only weakly.
            self._engine.working.add(self)
        return self._task

    def cancel(self) -> None:
        """Cancels the work unless it has finished. Thread-safe."""
        self._engine.loop.call_soon_threadsafe(lambda: self.task().cancel())

    def _end(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            # Retrieve the exception, or asyncio would log it if the caller has stopped waiting.
            task.exception()
        self._engine.working.discard(self)
        self.ended.set()

    @property
    def was_cancelled(self) -> bool:
        """Whether the work was cancelled before it had a result."""
        return self._task is not None and self._task.cancelled()

    @property
    def succeeded(self) -> bool:
        """Whether the work has finished without an exception."""
        task = self._task if self.ended.is_set else None
        return task is not None and not task.cancelled() and task.exception() is None

    def result(self) -> T:
        """Returns the result of finished work, or raises its exception."""
        assert self._task is not None, "work that has ended had begun"
        return self._task.result()


class Engine:
    """Owns the background thread, its event loop, and one `Nodes` per client configuration."""

    def __init__(self) -> None:
        self.loop = BackgroundLoop()
        #: Strong references to all running work.
        self.working: set[Work[Any]] = set()
        #: Tasks that are releasing locks. The interpreter waits for them at exit.
        self.ending: set[asyncio.Task[Any]] = set()
        self._nodes: dict[Source, Nodes] = {}
        threading.Thread(target=self._run, name="oarlock", daemon=True).start()

    def _run(self) -> None:
        asyncio.set_event_loop(self.loop)
        while not self.loop.is_closed():
            # Some programs inject exceptions into all threads. Renewals must continue.
            with contextlib.suppress(BaseException):
                self.loop.run_forever()

    def nodes(self, settings: Settings) -> Nodes:
        """Returns the shared `Nodes` for these settings. Must run on the background loop."""
        if settings.source not in self._nodes:
            self._nodes[settings.source] = Nodes(settings)
        nodes = self._nodes[settings.source]
        nodes.connections.credentials.offer(settings)
        return nodes

    async def wait_for_releases(self) -> None:
        """Waits for the releases that are in progress."""
        if self.ending:
            await asyncio.wait(self.ending)


class _Process:
    """Per-process state: at most one engine."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.engine: Engine | None = None
        #: Engines inherited across forks. They are never closed, because closing their sockets or
        #: selector would disturb the parent.
        self.inherited: list[Engine] = []

    def forked(self) -> None:
        """Resets the state in a newly forked child."""
        self.lock = threading.RLock()
        if self.engine is not None:
            # The copies of the parent's tasks never finish, which asyncio would report at exit.
            self.engine.loop.set_exception_handler(lambda _loop, _context: None)
            self.inherited.append(self.engine)
            self.engine = None

    def exit(self) -> None:
        """Runs at interpreter exit, while the background thread is still alive."""
        if self.engine is not None:
            Work(self.engine, self.engine.wait_for_releases).begin().ended.wait(EXIT_SECONDS_MAX)


_process = _Process()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_process.forked)
atexit.register(_process.exit)


def engine() -> Engine:
    """Returns the engine of this process, starting it if necessary."""
    with _process.lock:
        if _process.engine is None:
            _process.engine = Engine()
        return _process.engine
