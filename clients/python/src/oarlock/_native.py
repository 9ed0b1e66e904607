"""Threads, sockets and a selector of the operating system, even if the program has replaced them.

gevent and eventlet patch the standard library so that a new thread is a greenlet on the program's
own thread. An event loop in such a greenlet would make all other greenlets see a running loop,
which breaks Django and `asyncio.run`. It would also stop whenever another greenlet computes, and
would survive a fork. The background thread therefore uses only the original functions. They are
looked up at each use, because the program may patch before or after it imports this package.
"""

from __future__ import annotations

import contextlib
import importlib
import math
import os
import selectors
import sys
from collections.abc import Callable, Mapping
from typing import Any

#: The event bits of both `poll` and `epoll`.
_READABLE, _WRITABLE = 0x1, 0x4

#: The entry points of threads that were started through `ctypes`. They must outlive the threads.
_entry_points: list[object] = []


def original(module: str, name: str) -> Any:  # noqa: ANN401
    """Returns an attribute of a standard module as it was before any monkey patching."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and getattr(patcher, "already_patched", None):
        return getattr(patcher.original(module), name)
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and getattr(monkey, "saved", None):
        return monkey.get_original(module, name)
    return getattr(importlib.import_module(module), name)


def start_thread(function: Callable[[], object]) -> None:
    """Starts a daemon thread, or raises `RuntimeError`.

    Unlike `threading.Thread`, this takes no mutex that an interrupted main thread may hold.
    """
    try:
        original("_thread", "start_new_thread")(function, ())
    except RuntimeError as error:
        # Python 3.12 starts no thread in an `atexit` hook, and its first releases none after the
        # main thread has returned. Threads still run at both times, and the C API can start one.
        if sys.version_info[:2] != (3, 12) or "shutdown" not in str(error):
            raise
        import ctypes

        entry_point = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: function())
        _entry_points.append(entry_point)
        if ctypes.pythonapi.PyThread_start_new_thread(entry_point, None) == -1:
            raise


def forks_without_hooks() -> bool:
    """Returns whether this is a uWSGI master that forks its workers without resetting the GIL.

    If another thread holds the GIL or waits for it at the moment of such a fork, the worker can
    hang. Keeping the background thread idle makes that rare, but only uWSGI's fork hooks prevent
    it.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id") or uwsgi.worker_id() != 0:
        return False
    return not (uwsgi.has_threads and "py-call-uwsgi-fork-hooks" in uwsgi.opt)


def selector() -> selectors.BaseSelector:
    """Returns a selector that blocks its thread instead of yielding to other greenlets."""
    try:
        return _PollSelector()
    except AttributeError:
        # Some builds for macOS have no `poll`.
        return selectors.DefaultSelector()


class _PollSelector(selectors.BaseSelector):
    """A selector on the original `epoll` or `poll`, for file descriptors as asyncio passes them."""

    def __init__(self) -> None:
        self._is_epoll = sys.platform == "linux"
        self._poller = original("select", "epoll" if self._is_epoll else "poll")()
        self._keys: dict[Any, selectors.SelectorKey] = {}
        self._process = os.getpid()

    def register(self, fileobj: Any, events: int, data: object = None) -> selectors.SelectorKey:  # noqa: ANN401
        """Starts to monitor a file descriptor."""
        readable = _READABLE if events & selectors.EVENT_READ else 0
        writable = _WRITABLE if events & selectors.EVENT_WRITE else 0
        if self._process == os.getpid():
            self._poller.register(fileobj, readable | writable)
        key = self._keys[fileobj] = selectors.SelectorKey(fileobj, fileobj, events, data)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:  # noqa: ANN401
        """Stops monitoring a file descriptor."""
        key = self._keys.pop(fileobj)
        # A forked child shares the `epoll` instance with its parent. When the child's copy of a
        # connection is garbage-collected, the parent must continue to receive its events.
        if self._process == os.getpid():
            # The descriptor may already be closed.
            with contextlib.suppress(OSError):
                self._poller.unregister(fileobj)
        return key

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Waits for events. An error on a descriptor is reported as both readable and writable."""
        milliseconds = None if timeout is None else math.ceil(max(timeout, 0) * 1000)
        if self._is_epoll and milliseconds is not None:
            found = self._poller.poll(milliseconds / 1000)
        else:
            found = self._poller.poll(milliseconds)
        ready = []
        for descriptor, bits in found:
            if key := self._keys.get(descriptor):
                readable = selectors.EVENT_READ if bits & ~_WRITABLE else 0
                writable = selectors.EVENT_WRITE if bits & ~_READABLE else 0
                ready.append((key, (readable | writable) & key.events))
        return ready

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        """Returns the monitored file descriptors."""
        return self._keys
