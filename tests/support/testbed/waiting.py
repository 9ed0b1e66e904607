"""Polling for conditions, in blocking and in asynchronous tests."""

import asyncio
import functools
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

#: The time limit of a wait. It only ends a test that hangs, so it is generous for slow hosts.
TIMEOUT_S = 300.0
#: The first and the longest interval between two polls.
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.01, 0.2

#: asyncio's default pool has six threads on two cores. Concurrent tests that wait for their nodes
#: would occupy them all, and delay the faults of other tests.
_threads = ThreadPoolExecutor(max_workers=128)


def eventually(what: str, condition: Callable[[], T | None], timeout_s: float = TIMEOUT_S) -> T:
    """Polls until the condition returns a true value, and returns that value.

    An `OSError`, such as a refused connection, counts as a false value. `what` completes the message
    of the `TimeoutError`: "timed out waiting until ...".
    """
    last_error = None
    for interval_s in _intervals(timeout_s):
        try:
            if value := condition():
                return value
        except OSError as error:
            last_error = error
        time.sleep(interval_s)
    raise TimeoutError(f"timed out waiting until {what}") from last_error


async def eventually_async(what: str, condition: Callable[[], object], timeout_s: float = TIMEOUT_S) -> None:
    """Like `eventually`, but lets other tasks run. The condition may return an awaitable."""
    last_error = None
    for interval_s in _intervals(timeout_s):
        try:
            value = condition()
            if inspect.isawaitable(value):
                value = await value
            if value:
                return
        except OSError as error:
            last_error = error
        await asyncio.sleep(interval_s)
    raise TimeoutError(f"timed out waiting until {what}") from last_error


def in_thread(function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> Awaitable[T]:
    """Runs a blocking function without blocking the event loop."""
    return asyncio.get_running_loop().run_in_executor(_threads, functools.partial(function, *arguments, **keywords))


def _intervals(timeout_s: float) -> Iterator[float]:
    """Yields growing intervals until the time is up."""
    deadline = time.monotonic() + timeout_s
    interval_s = INTERVAL_MIN_S
    while time.monotonic() < deadline:
        yield interval_s
        interval_s = min(1.5 * interval_s, INTERVAL_MAX_S)
