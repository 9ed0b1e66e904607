"""The driver for the Python client. It reads commands from standard input and writes events to
standard output.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import os
import sys
import threading
import time
from typing import Any

import bugs

from oarlock import (
    Client,
    Lock,
    LockHeld,
    LockLost,
    OarlockError,
    Place,
    Refused,
    Terms,
    UnknownOutcome,
    Unreachable,
    WaitEnded,
    WaitTimeout,
)
from oarlock._engine import engine
from oarlock.testing import FakeCluster

#: The number of threads that the command `compute` starts.
BUSY_THREADS = 4
#: The methods of the command `call`.
METHODS = ("once", "fail", "watch", "status", "force-release", "release-holder", "renew-holder")
#: The client's timeout, in seconds.
TIMEOUT = float(os.environ.get("OARLOCK_DRIVER_TIMEOUT", "15"))

_writing = threading.Lock()


def now() -> int:
    """Returns the milliseconds since boot, including suspended time."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def emit(*words: object) -> None:
    """Writes and flushes an event."""
    with _writing:
        print(*words, flush=True)


def kind(error: Exception) -> str:
    """Maps an error to an error kind of the line protocol."""
    words = {
        WaitTimeout: "wait-timeout",
        LockHeld: "held",
        WaitEnded: "ended",
        Unreachable: "unreachable",
        UnknownOutcome: "unknown",
    }
    for error_class in type(error).__mro__:
        if error_class in words:
            return words[error_class]
    return error.type if isinstance(error, Refused) else "settings"


class Hold:
    """The lock of one label, from the `lock` command until it is released or lost."""

    def __init__(self, label: str, names: str, options: list[str]) -> None:
        self._label = label
        self._names = names.split(",")
        self._options = parse_options(options)
        #: The seconds for which the next call of the queue callback blocks.
        self._busy: float = self._options.pop("busy", 0.0)
        self._lock = None
        self._is_held = False
        #: Set when the acquire has succeeded or failed.
        self._is_taken = threading.Event()
        # `Thread.start` waits until the thread runs. Beside busy threads, that would spread a burst
        # of commands over many seconds.
        _thread.start_new_thread(self._take, ())

    def _take(self) -> None:
        try:
            lock = make_lock(self._names, {**self._options, "on_wait": self._on_wait})
            self._lock = lock
            lock.acquire()
        except (OarlockError, ValueError) as error:
            emit(self._label, "refused", kind(error), now(), *str(error).split())
            self._is_taken.set()
            return
        at, tokens = now(), [lock.tokens[name] for name in self._names]
        # Set this first. A `release` command that follows the event must not be treated as the
        # cancellation of a wait, which would release the lock before its time is recorded.
        self._is_held = True
        emit(self._label, "held", ",".join(map(str, tokens)), at)
        self._is_taken.set()
        if lock.lost.wait():
            at = now()
            try:
                lock.raise_if_lost()
            except LockLost as error:
                emit(self._label, "lost", at, " ".join(str(error).split()))
            self._release()

    def _on_wait(self, place: Place) -> None:
        emit(self._label, "waiting", place.position)
        busy, self._busy = self._busy, 0.0
        time.sleep(busy)

    def _release(self) -> bool:
        """Releases the lock, and returns whether it was still held."""
        try:
            self._lock.release()
        except LockLost:
            return False
        return True

    def release(self) -> None:
        """Releases the lock, or cancels the wait for it."""
        while not self._is_taken.is_set():
            if self._lock is not None and not self._is_held:
                self._release()
            self._is_taken.wait(0.1)
        if self._is_held:
            at, was_held = now(), not self._lock.lost
            was_held = self._release() and was_held
            emit(self._label, "released" if was_held else "gone", at)


def parse_options(options: list[str]) -> dict[str, Any]:
    """Converts the options of a `lock` command to arguments of `Client.lock`, plus `busy`."""
    found: dict[str, Any] = {}
    terms: dict[str, Any] = {}
    metadata = {}
    for option in options:
        name, _, value = option.partition("=")
        if name in ("ttl", "wait", "busy"):
            found[name] = float(value)
        elif name in ("permits", "limit"):
            found[name] = int(value)
        elif name == "build":
            terms["build"] = int(value)
        elif name == "pipeline":
            terms["pipeline"] = value
        elif name == "max-hold":
            terms["max_hold"] = float(value)
        elif option == "shared":
            found["shared"] = True
        elif name.startswith("metadata."):
            metadata[name.removeprefix("metadata.")] = value
        else:
            exit_invalid(option)
    return {**found, "metadata": metadata, "terms": Terms(**terms)}


def make_lock(names: list[str], options: dict[str, Any]) -> Lock:
    """Returns the lock object for one or multiple names."""
    client = Client(timeout=TIMEOUT)
    return client.lock(names[0], **options) if len(names) == 1 else client.locks(names, **options)


def inspect(label: str, name: str) -> None:
    """Reports the holders of a lock."""
    try:
        holders = Client(timeout=TIMEOUT).inspect(name)["holders"]
    except (OarlockError, ValueError) as error:
        emit(label, "refused", kind(error), now(), *str(error).split())
    else:
        emit(label, "sees", ",".join(holder["owner"] for holder in holders) or "nobody")


def call(label: str, method: str, name: str) -> None:
    """Reports the result of another method of the client."""
    try:
        client, result = Client(timeout=TIMEOUT), "ok"
        match method:
            case "once":
                result = "ran" if client.once(name, 600, bool) else "skipped"
            case "fail":
                with contextlib.suppress(ZeroDivisionError):
                    client.once(name, 600, lambda _: 1 / 0)
                result = "ok"
            case "watch":
                with client.watch(name) as watch:
                    result = str(watch.next().revision)
            case "status":
                client.status()
            case "force-release":
                client.force_release(name, reason="a test", all=True)
            case "release-holder":
                client.holder(name).release()
            case "renew-holder":
                client.holder(name).renew(ttl=60)
    except (OarlockError, ValueError) as error:
        emit(label, "refused", kind(error), now(), *str(error).split())
    else:
        emit(label, "returned", result)


def compute(seconds: float) -> None:
    """Competes for the GIL for this long, but never holds it beyond the switch interval."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        sum(range(1000))


def exit_invalid(command: str) -> None:
    """Exits because of an unknown command or option."""
    print(
        f"`{command}` is not a valid driver command; see the README of the suite",
        file=sys.stderr,
    )
    sys.exit(2)


def serve_fake() -> None:
    """Serves the in-memory fake over HTTP until standard input ends. Each line selects an outage."""
    with FakeCluster() as fake:
        # The fake's state belongs to the client's background event loop.
        starting = asyncio.start_server(fake._serve, "127.0.0.1", 0, backlog=1024)
        server = asyncio.run_coroutine_threadsafe(starting, engine().loop).result()
        emit("listening", f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        for outage in map(str.strip, sys.stdin):
            if outage == "none":
                fake.end_outage()
            else:
                fake.start_outage(outage)
            emit("outage", outage)


def main() -> None:
    """Reads commands until `quit`, or until standard input ends."""
    holds: dict[str, Hold] = {}
    for line in sys.stdin:
        match line.split():
            case []:
                continue
            case ["quit"]:
                break
            case ["lock", label, names, *options]:
                holds[label] = Hold(label, names, options)
            case ["release", label] if label in holds:
                threading.Thread(target=holds.pop(label).release).start()
            case ["inspect", label, name]:
                threading.Thread(target=inspect, args=[label, name], daemon=True).start()
            case ["call", label, method, name] if method in METHODS:
                threading.Thread(target=call, args=[label, method, name], daemon=True).start()
            case ["compute", seconds]:
                for _ in range(BUSY_THREADS):
                    _thread.start_new_thread(compute, (float(seconds),))
            case _:
                exit_invalid(line.strip())
    # The interpreter exits after these threads have finished.
    for hold in holds.values():
        threading.Thread(target=hold.release).start()


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        if argument != "serve-fake":
            bugs.inject(argument)
    if "serve-fake" in sys.argv:
        serve_fake()
    else:
        main()
