"""Takes a lock again and again, and notes from when to when it believed that it held the lock.

Usage: holder.py threads|asyncio|signals|forks ENDPOINTS LOCK TTL UNTIL

Nobody reads its log. UNTIL is a time since boot, in seconds. Each line of the output has the begin and the end of a
belief in milliseconds since boot, and the fencing token.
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

WAY, ENDPOINTS, NAME = sys.argv[1:4]
TTL, UNTIL = map(float, sys.argv[4:])
#: How often a program asks whether it still holds the lock, in seconds.
LOOK_EVERY = 0.05


class Interrupted(Exception):
    """What the signal handler raises."""


def now() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class Belief:
    """The time in which the client says that the lock is held.

    Each moment is read before the client is asked, so that a program that gets no processor claims nothing.
    """

    def __init__(self, lock: Lock | AsyncLock) -> None:
        self._lock = lock
        self._token = lock.token
        self._begun = now()
        self._ended: float | None = None

    def holds(self) -> bool:
        """Asks the client once more."""
        moment = now()
        if not self._lock.remaining():
            return False
        self._ended = moment
        return True

    def note(self) -> None:
        """Writes one line at once, so that a signal or a second process cannot tear it."""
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


def terms() -> dict[str, float]:
    return {"ttl": TTL, "wait": min(10.0, max(UNTIL - now(), 0.1))}


def span() -> float:
    """How long to work: mostly for a moment, and sometimes for longer than the TTL."""
    return 2 * TTL * random.random() ** 6


def threads() -> None:
    with Client(ENDPOINTS).lock(NAME, **terms()) as lock:
        belief, until = Belief(lock), now() + span()
        while belief.holds() and now() < until:
            lock.lost.wait(LOOK_EVERY)
        belief.note()


async def in_loop() -> None:
    told = asyncio.Event()
    async with AsyncClient(ENDPOINTS).lock(NAME, on_lost=told.set, **terms()) as lock:
        belief, until = Belief(lock), now() + span()
        while belief.holds() and now() < until:
            news = random.choice([told.wait, lock.lost.wait])()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(news, LOOK_EVERY)
        belief.note()


def signals() -> None:
    """A handler releases the lock or raises an error, while it is held or waited for."""
    lock = Client(ENDPOINTS).lock(NAME, **terms())

    def handle(*_: object) -> None:
        if random.random() < 0.5:
            raise Interrupted
        lock.release()

    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, random.uniform(0.001, 4 * TTL))
    try:
        with lock:
            belief, until = Belief(lock), now() + span()
            try:
                while belief.holds() and now() < until:
                    lock.lost.wait(LOOK_EVERY)
            finally:
                belief.note()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def forks() -> None:
    """A child that outlives the block works on if it believes that it holds the lock."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with Client(ENDPOINTS).lock(NAME, **terms()) as lock:
        belief, until = Belief(lock), now() + span()
        if os.fork() == 0:
            while now() < until + TTL:
                if belief.holds():
                    belief.note()
                time.sleep(LOOK_EVERY)
            os._exit(0)
        while belief.holds() and now() < until:
            lock.lost.wait(LOOK_EVERY)
        belief.note()


def main() -> None:
    ways = {"threads": threads, "signals": signals, "forks": forks}
    way = ways.get(WAY, lambda: asyncio.run(in_loop()))
    while now() < UNTIL:
        # The signal may also come between two turns.
        with contextlib.suppress(Interrupted):
            while now() < UNTIL:
                with contextlib.suppress(OarlockError):
                    way()


block_the_log()
try:
    main()
except BaseException:  # noqa: BLE001
    os.write(1, traceback.format_exc().encode())
    os._exit(1)
# The exit of Python waits for the log.
os._exit(0)
