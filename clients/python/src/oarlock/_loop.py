"""The event loop of the background thread.

It avoids the parts of asyncio that depend on the rest of the program. DNS lookups and file reads
run on dedicated threads, because the default executor rejects work once the main thread has exited.
Errors are reported through the non-blocking queue in `_log.py`.
"""

from __future__ import annotations

import _thread
import asyncio
import queue
import socket
import sys
from contextvars import ContextVar
from functools import partial
from typing import Any, Callable, TypeVar

from ._log import warn

T = TypeVar("T")
#: A blocking function, and the future for its result.
_Job = tuple[Callable[[], Any], "asyncio.Future[Any]"]

# Avoid `new_event_loop`: the program may have installed a loop type that is not thread-safe.
if sys.platform == "win32":
    _Loop = asyncio.ProactorEventLoop
else:
    _Loop = asyncio.SelectorEventLoop

#: The result of `socket.getaddrinfo`.
AddressList = list[tuple[Any, ...]]

#: Sorts resolved addresses. The connecting task sets it, and `getaddrinfo` below applies it.
in_order: ContextVar[Callable[[AddressList], AddressList]] = ContextVar("in_order", default=list)


class BackgroundLoop(_Loop):
    """An event loop that keeps working after the main thread has exited."""

    def __init__(self) -> None:
        super().__init__()
        # Debug mode is meant for the application's loop. Here it would slow down renewals.
        self.set_debug(False)
        self.set_exception_handler(_report)
        #: DNS lookups in progress. Concurrent connections to one host share a lookup.
        self._lookups: dict[tuple[Any, ...], asyncio.Future[Any]] = {}
        #: Jobs for the worker threads. `_pending` counts those without a result.
        self._jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        self._pending = 0
        #: The number of worker threads. They never exit, because some Python versions cannot start
        #: a thread after the main thread has exited.
        self._threads = 0

    async def getaddrinfo(
        self,
        host: bytes | str | None,
        port: bytes | str | int | None,
        *,
        family: int = 0,
        type: int = 0,
        proto: int = 0,
        flags: int = 0,
    ) -> Any:  # noqa: ANN401
        """Resolves a host name without the default executor."""
        query = (host, port, family, type, proto, flags)
        lookup = self._lookups.get(query)
        if lookup is None:
            lookup = self._lookups[query] = self.in_thread(partial(socket.getaddrinfo, *query))
            lookup.add_done_callback(lambda _: self._lookups.pop(query))
        return in_order.get()(await asyncio.shield(lookup))

    def in_thread(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Runs a blocking function on a worker thread."""
        result: asyncio.Future[T] = self.create_future()
        self._jobs.put((function, result))
        self._pending += 1
        if self._threads < self._pending:
            try:
                # `threading.Thread` takes a mutex that the main thread may hold.
                _thread.start_new_thread(self._work, ())
                self._threads += 1
            except RuntimeError:
                # The existing workers will run the job. If there are none, blocking the loop
                # briefly is better than never producing a result.
                if not self._threads:
                    self._do(*self._jobs.get())
        return result

    def _work(self) -> None:
        while True:
            self._do(*self._jobs.get())

    def _do(self, function: Callable[[], Any], result: asyncio.Future[Any]) -> None:
        found, error = None, None
        try:
            found = function()
        except Exception as raised:
            error = raised
        self.call_soon_threadsafe(self._done, result, found, error)

    def _done(self, result: asyncio.Future[Any], found: object, error: Exception | None) -> None:
        self._pending -= 1
        if result.cancelled():
            return
        if error is None:
            result.set_result(found)
        else:
            result.set_exception(error)
            # Retrieve the exception, or asyncio would log it if the callers have stopped waiting.
            result.exception()


def _report(_: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    warn("%s: %r", context.get("message"), context.get("exception"))
