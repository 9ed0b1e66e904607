"""Lets a greenlet of gevent or eventlet wait for the background thread.

A greenlet that blocks on a mutex of the operating system stops all greenlets of its thread. It must
wait through its hub instead, which is the event loop that schedules them. The hub is not
thread-safe, so the background thread needs a way to have a function called there.

This module imports neither library. It uses one only if the program has patched its threads, or
the calling thread already has a hub.
"""

from __future__ import annotations

import collections
import importlib
import os
import sys
from collections.abc import Callable
from typing import Any, Protocol

from ._native import original

#: Bounds of the interval at which eventlet's hub polls for results, in seconds. The interval starts
#: short, because most requests finish within milliseconds.
POLL_MIN, POLL_MAX = 0.001, 0.05


class Hub(Protocol):
    """The scheduler of the greenlets of one thread."""

    def spawn(self, function: Callable[[], object]) -> None:
        """Runs a function in a new greenlet. Thread-safe."""

    def sleeper(self) -> tuple[Callable[[float], object], Callable[[], object]]:
        """Returns a function that sleeps for a duration, and a thread-safe one that wakes it."""


class _GeventHub:
    def __init__(self, hub: Any) -> None:  # noqa: ANN401
        self._loop = hub.loop

    def spawn(self, function: Callable[[], object]) -> None:
        self._loop.run_callback_threadsafe(sys.modules["gevent"].spawn, function)

    def sleeper(self) -> tuple[Callable[[float], object], Callable[[], object]]:
        event = importlib.import_module("gevent.event").Event()
        return event.wait, lambda: self._loop.run_callback_threadsafe(event.set)


class _EventletHub:
    """eventlet has no thread-safe call, so one greenlet polls a queue of functions to call.

    Waking it through a socket would not be safe. eventlet shares its `epoll` instance with forked
    children, which would take the parent's events and unregister the socket.
    """

    def __init__(self) -> None:
        self.process = os.getpid()
        self._eventlet = sys.modules["eventlet"]
        self._calls: collections.deque[Callable[[], object]] = collections.deque()
        #: Released when a greenlet starts to wait, which resets the polling interval.
        self._activity = self._eventlet.Semaphore(0)
        self._eventlet.spawn_n(self._dispatch)

    def _dispatch(self) -> None:
        interval = POLL_MIN
        while self.process == os.getpid():
            while self._calls:
                self._calls.popleft()()
            is_active = self._activity.acquire(timeout=interval)
            interval = POLL_MIN if is_active else min(interval * 1.25, POLL_MAX)

    def spawn(self, function: Callable[[], object]) -> None:
        self._calls.append(lambda: self._eventlet.spawn_n(function))

    def sleeper(self) -> tuple[Callable[[float], object], Callable[[], object]]:
        if self._activity.locked():
            self._activity.release()
        woken = self._eventlet.Semaphore(0)
        return lambda seconds: woken.acquire(timeout=seconds), lambda: self._calls.append(
            woken.release
        )


#: The first hub that waited for the background thread, by process ID.
_main_hubs: dict[int, Hub] = {}


def current_hub() -> Hub | None:
    """Returns the hub to which the caller must yield when it waits, if there is one.

    A signal handler can run inside the hub itself. It cannot yield there, and blocks instead.
    """
    greenlet = sys.modules.get("greenlet")
    if greenlet is None:
        return None
    found: Hub
    if (hub := _gevent_hub()) is not None:
        if greenlet.getcurrent() is hub:
            return None
        found = _GeventHub(hub)
    elif (hub := _eventlet_hub()) is not None:
        if greenlet.getcurrent() is hub.greenlet:
            return None
        if getattr(getattr(hub, "oarlock", None), "process", None) != os.getpid():
            hub.oarlock = _EventletHub()
        found = hub.oarlock
    else:
        return None
    if getattr(hub, "main_hub", True):
        _main_hubs.setdefault(os.getpid(), found)
    return found


def _gevent_hub() -> Any:  # noqa: ANN401
    if "_thread" in getattr(sys.modules.get("gevent.monkey"), "saved", ()):
        return sys.modules["gevent"].get_hub()
    return getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", lambda: None)()


def _eventlet_hub() -> Any:  # noqa: ANN401
    hubs: Any = sys.modules.get("eventlet.hubs")
    if "thread" in getattr(sys.modules.get("eventlet.patcher"), "already_patched", ()):
        return hubs.get_hub()
    return getattr(getattr(hubs, "_threadlocal", None), "hub", None)


def are_threads_patched() -> bool:
    """Returns whether the program's threads are greenlets."""
    return original("_thread", "allocate_lock") is not sys.modules["_thread"].allocate_lock


def main_hub() -> Hub | None:
    """Returns the hub that runs the program's threads, if they are greenlets. Thread-safe."""
    return _main_hubs.get(os.getpid()) if are_threads_patched() else None
