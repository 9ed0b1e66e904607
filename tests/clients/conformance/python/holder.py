"""Repeatedly acquires a lock, and records the intervals in which the client reported it as held.

Unlike the driver, it uses the client from asyncio, from a signal handler, or across a fork.

Usage: holder.py asyncio|signals|forks ENDPOINTS LOCK TTL UNTIL

UNTIL is the time to stop, in seconds since boot. Each output line has the start and end of one
interval, in milliseconds since boot, and the fencing token. Standard error is a full pipe, to check
that blocked logging does not affect the client.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import random
import signal
import sys
import time
import traceback

from oarlock import AsyncClient, AsyncLock, Client, Lock, OarlockError

MODE, ENDPOINTS, NAME = sys.argv[1:4]
TTL, UNTIL = map(float, sys.argv[4:])
#: Interval at which the program checks whether it still holds the lock, in seconds.
POLL_INTERVAL = 0.05


class Interrupted(Exception):
    """Raised by the signal handler."""


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class HoldInterval:
    """An interval in which the client reports the lock as held.

    The clock is read before the client is queried, so a scheduling delay cannot extend it.
    """

    def __init__(self, lock: Lock | AsyncLock) -> None:
        self._lock = lock
        self._token = lock.token
        self._begun = now()
        self._ended: float | None = None

    def holds(self) -> bool:
        """Queries the client, and extends the interval if the lock is still held."""
        moment = now()
        if not self._lock.remaining():
            return False
        self._ended = moment
        return True

    def record(self) -> None:
        """Prints the interval in one write, which a signal or another process cannot split."""
        if self._ended is not None:
            begun, ended = int(self._begun * 1000), int(self._ended * 1000)
            os.write(1, f"{begun} {ended} {self._token}\n".encode())


def block_the_log() -> None:
    """Makes standard error a full pipe."""
    _, pipe = os.pipe()
    fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_NONBLOCK)
    for size in (4096, 1):
        with contextlib.suppress(BlockingIOError):
            while True:
                os.write(pipe, b"x" * size)
    fcntl.fcntl(pipe, fcntl.F_SETFL, 0)
    os.dup2(pipe, 2)


def lock_options() -> dict[str, float]:
    return {"ttl": TTL, "wait": min(10.0, max(UNTIL - now(), 0.1))}


def hold_time() -> float:
    """Returns a random hold time, which is usually brief but sometimes exceeds the TTL."""
    return 2 * TTL * random.random() ** 6


async def in_loop() -> None:
    lost = asyncio.Event()
    async with AsyncClient(ENDPOINTS).lock(NAME, on_lost=lost.set, **lock_options()) as lock:
        interval, until = HoldInterval(lock), now() + hold_time()
        while interval.holds() and now() < until:
            signalled = random.choice([lost.wait, lock.lost.wait])()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(signalled, POLL_INTERVAL)
        interval.record()


def signals() -> None:
    """A signal handler releases the lock or raises an exception, during a hold or a wait."""
    lock = Client(ENDPOINTS).lock(NAME, **lock_options())

    def handle(*_: object) -> None:
        if random.random() < 0.5:
            raise Interrupted
        lock.release()

    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, random.uniform(0.001, 4 * TTL))
    try:
        with lock:
            interval, until = HoldInterval(lock), now() + hold_time()
            try:
                while interval.holds() and now() < until:
                    lock.lost.wait(POLL_INTERVAL)
            finally:
                interval.record()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def forks() -> None:
    """A forked child outlives the block, and records an interval if its client reports a hold."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with Client(ENDPOINTS).lock(NAME, **lock_options()) as lock:
        interval, until = HoldInterval(lock), now() + hold_time()
        if os.fork() == 0:
            while now() < until + TTL:
                if interval.holds():
                    interval.record()
                time.sleep(POLL_INTERVAL)
            os._exit(0)
        while interval.holds() and now() < until:
            lock.lost.wait(POLL_INTERVAL)
        interval.record()


def main() -> None:
    modes = {"signals": signals, "forks": forks}
    mode = modes.get(MODE, lambda: asyncio.run(in_loop()))
    while now() < UNTIL:
        # The signal can also arrive between two iterations.
        with contextlib.suppress(Interrupted):
            while now() < UNTIL:
                with contextlib.suppress(OarlockError):
                    mode()


block_the_log()
try:
    main()
except BaseException:  # noqa: BLE001
    os.write(1, traceback.format_exc().encode())
    os._exit(1)
# A normal exit would block while flushing standard error.
os._exit(0)
