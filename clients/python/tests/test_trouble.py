"""What holds when the program around the client is in trouble: its log blocks, the thread that
renews stands still, the main thread has ended, signal handlers raise, or the process forks."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import subprocess
import sys
import threading
import unittest
import uuid
import warnings

from mock_node import HANG, Heard, Node, Reply, events, eventually, lease, patiently, problem
from test_faults import HELD, PLACE, WithNodes, healthy

from oarlock import AsyncClient, Client, LockLost, WaitEnded
from oarlock._engine import engine


class Interrupted(Exception):
    """What a signal handler raises."""


class Leases:
    """Grants every lock, and knows which leases were not given back."""

    def __init__(self) -> None:
        self.held: set[str] = set()

    def __call__(self, heard: Heard) -> Reply:
        if heard.method == "DELETE":
            self.held.discard(heard.path.rpartition("/")[2])
            return Reply(200, {"released": True})
        if heard.path.endswith("/renew"):
            return healthy(heard)
        # A repeated request gets the same lease.
        lease_id = uuid.uuid5(uuid.NAMESPACE_OID, heard.body["request_id"]).hex
        self.held.add(lease_id)
        return Reply(200, {**lease(heard.ttl_ms), "lease_id": lease_id})


class BlockedLog(logging.Handler):
    """A handler that stands still, as a terminal after Ctrl-S does."""

    def __init__(self, test: unittest.TestCase) -> None:
        super().__init__()
        self.entered, self.goes_on = threading.Event(), threading.Event()
        log = logging.getLogger("oarlock")
        level = log.level
        log.addHandler(self)
        log.setLevel(logging.WARNING)
        test.addCleanup(log.setLevel, level)
        test.addCleanup(log.removeHandler, self)
        test.addCleanup(self.goes_on.set)

    def emit(self, record: logging.LogRecord) -> None:
        self.entered.set()
        self.goes_on.wait(60)


def run(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs a program of its own, and returns how it ended."""
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


class Log(WithNodes):
    """Warnings."""

    @patiently(1.5, 6, 24)
    def test_a_log_that_blocks_stops_no_renewal(self, ttl: float) -> None:
        node = self.node(
            lambda heard: healthy(heard) if "/bad" not in heard.path else problem("x", 400)
        )
        log = BlockedLog(self)
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            node.answer = lambda _: problem("quota-exceeded", 429)
            self.assertTrue(log.entered.wait(30))
            node.answer = healthy
            count = len(node.heard)
            eventually("it is renewed", lambda: len(node.heard) > count + 3, lock)
            lock.raise_if_lost()

    @patiently(0.3, 2, 10)
    def test_a_release_in_a_signal_handler_does_not_wait_for_the_log(self, timeout: float) -> None:
        # The main thread holds the mutex of the handler, as while it writes a line of its own.
        node = self.node()
        log = BlockedLog(self)
        lock = Client(node.endpoint, timeout=timeout).lock("a").acquire()
        node.answer = lambda _: HANG
        with log.lock:
            lock.release()

    @patiently(0.3, 2, 10)
    def test_a_warning_right_before_the_end_of_the_program_is_written(self, timeout: float) -> None:
        program = (
            "import sys; from oarlock import Client\n"
            f"lock = Client(sys.argv[1], timeout={timeout}).lock('a').acquire()\n"
            "lock.release()\n"
        )
        node = self.node(lambda heard: HANG if heard.method == "DELETE" else healthy(heard))
        ended = run(program, node.endpoint)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        self.assertIn("held until the TTL ends", ended.stderr)


class Background(WithNodes):
    """The thread that renews stands still, for whatever reason."""

    def setUp(self) -> None:
        self.goes_on = threading.Event()
        self.addCleanup(self.goes_on.set)

    def stop_renewals(self) -> None:
        engine().loop.call_soon_threadsafe(self.goes_on.wait, 60)

    @patiently(1.5, 6, 24)
    def test_the_clock_alone_tells_a_program_with_threads(self, ttl: float) -> None:
        told = threading.Event()
        lock = Client(self.node().endpoint).lock("a", ttl=ttl, on_lost=told.set).acquire()
        self.stop_renewals()
        self.assertTrue(lock.lost.wait(30))
        self.assertTrue(told.wait(30))
        with self.assertRaises(LockLost):
            lock.release()
        self.assertFalse(self.goes_on.is_set())

    @patiently(1.5, 6, 24)
    def test_the_clock_alone_tells_a_program_with_asyncio(self, ttl: float) -> None:
        async def hold() -> None:
            told, count = asyncio.Event(), []

            async def on_lost() -> None:
                count.append(1)
                told.set()

            client = AsyncClient(self.node().endpoint)
            lock = await client.lock("a", ttl=ttl, on_lost=on_lost).acquire()
            waiting = asyncio.ensure_future(lock.lost.wait())
            self.stop_renewals()
            self.assertTrue(await asyncio.wait_for(waiting, 30))
            await asyncio.wait_for(told.wait(), 30)
            self.goes_on.set()
            with self.assertRaises(LockLost):
                await lock.release()
            self.assertEqual(count, [1])

        asyncio.run(hold())


class Processes(WithNodes):
    """Forks, and the end of the main thread."""

    @unittest.skipUnless(hasattr(os, "fork"), "this system has no fork")
    def test_a_forked_child_knows_at_once_that_it_holds_nothing(self) -> None:
        told = threading.Event()
        node = self.node()
        with Client(node.endpoint).lock("a", on_lost=told.set) as lock:
            with warnings.catch_warnings():
                # Python warns of threads that the child lacks.
                warnings.simplefilter("ignore", DeprecationWarning)
                child = os.fork()
            if child == 0:
                code = 1
                try:
                    seen = (bool(lock.lost), lock.lost.wait(), lock.remaining(), told.is_set())
                    try:
                        lock.raise_if_lost()
                    except LockLost as error:
                        code = (
                            0 if seen == (True, True, 0.0, False) and "parent" in str(error) else 2
                        )
                    lock.release()
                    # The object is free for a lock of the child's own.
                    with lock:
                        lock.raise_if_lost()
                finally:
                    os._exit(code)
            self.assertEqual(os.waitpid(child, 0)[1], 0)
            lock.raise_if_lost()
            self.assertEqual(len(node.asked("DELETE", "")), 1, "the child released its own lock")

    @patiently(1.5, 6, 18)
    def test_threads_keep_and_take_locks_after_the_main_thread_has_ended(self, ttl: float) -> None:
        program = (
            "import sys, threading, time; from oarlock import Client\n"
            "client, ttl = Client(sys.argv[1]), float(sys.argv[2])\n"
            "def work():\n"
            "    threading.main_thread().join()\n"
            "    with client.lock('a', ttl=ttl) as lock:\n"
            "        began = time.monotonic()\n"
            "        while time.monotonic() < began + 2 * ttl:\n"
            "            lock.raise_if_lost()\n"
            "            time.sleep(0.05)\n"
            "    print('done')\n"
            "lock = client.lock('b', ttl=ttl).acquire()\n"
            "threading.Thread(target=work).start()\n"
        )

        def cuts(heard: Heard) -> Reply:
            # Each request needs a connection of its own, and so a look at the name.
            return Reply(**{**vars(healthy(heard)), "then": "cut"})

        port = self.node(cuts).endpoint.rpartition(":")[2]
        ended = run(program, f"localhost:{port}", str(ttl))
        self.assertEqual((ended.returncode, ended.stdout, ended.stderr), (0, "done\n", ""))


class Release(WithNodes):
    """`release()` while the lock is waited for."""

    def queue(self) -> Node:
        def answer(heard: Heard) -> Reply:
            if heard.headers.get("accept") == "text/event-stream":
                return events(("queued", PLACE), then="hang")
            return HELD if heard.path == "/v1/locks/a" else healthy(heard)

        return self.node(answer)

    def test_it_ends_the_wait_of_another_thread(self) -> None:
        node = self.queue()
        lock = Client(node.endpoint).lock("a", wait=60, on_wait=lambda _: release.start())
        release = threading.Thread(target=lambda: lock.release())
        with self.assertRaises(WaitEnded):
            lock.acquire()
        release.join(30)
        self.assertEqual(len(node.asked("DELETE", PLACE["lease_id"])), 1)
        # The object can be used again.
        node.answer = healthy
        with lock:
            lock.raise_if_lost()

    @unittest.skipUnless(hasattr(signal, "SIGUSR1"), "this system has no such signal")
    def test_it_ends_the_wait_that_a_signal_interrupts(self) -> None:
        node = self.queue()
        main = threading.main_thread().ident

        def handle(*_: object) -> None:
            lock.release()
            released.append(len(node.asked("DELETE", PLACE["lease_id"])))

        released: list[int] = []
        self.addCleanup(signal.signal, signal.SIGUSR1, signal.signal(signal.SIGUSR1, handle))
        kill = threading.Thread(target=lambda: signal.pthread_kill(main, signal.SIGUSR1))
        lock = Client(node.endpoint).lock("a", wait=60, on_wait=lambda _: kill.start())
        with self.assertRaises(WaitEnded):
            with lock:
                self.fail("the lock is not there")
        self.assertEqual(released, [1], "the place is gone when `release` returns")

    def test_it_ends_the_wait_of_another_task(self) -> None:
        node = self.queue()

        async def wait() -> None:
            queued = asyncio.Event()
            lock = AsyncClient(node.endpoint).lock("a", wait=60, on_wait=lambda _: queued.set())
            waiting = asyncio.ensure_future(lock.acquire())
            await queued.wait()
            await lock.release()
            with self.assertRaises(WaitEnded):
                await waiting

        asyncio.run(wait())
        self.assertEqual(len(node.asked("DELETE", PLACE["lease_id"])), 1)

    def test_a_lock_that_is_granted_meanwhile_is_given_back(self) -> None:
        leases = Leases()
        client = Client(self.node(leases).endpoint)
        ended = 0
        for pause in range(200):
            lock = client.lock("a")
            release = threading.Timer(pause / 1e5, lock.release)
            release.start()
            try:
                lock.acquire()
            except WaitEnded:
                ended += 1
            release.join(30)
            lock.release()
            self.assertEqual(leases.held, set())
        self.assertGreater(ended, 0)


@unittest.skipUnless(hasattr(signal, "setitimer"), "this system has no interval timer")
class Interrupts(WithNodes):
    """Signal handlers that raise, as Ctrl-C does, anywhere."""

    def setUp(self) -> None:
        self.armed = False
        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, self.handle))
        self.leases = Leases()
        self.client = Client(self.node(self.leases).endpoint)

    def handle(self, *_: object) -> None:
        if self.armed:
            self.armed = False
            raise Interrupted

    def test_they_leave_no_lock_behind(self) -> None:
        interrupts = 0
        for turn in range(1500):
            try:
                self.armed = True
                signal.setitimer(signal.ITIMER_REAL, 1e-5 + turn % 300 * 1e-5)
                with self.client.lock("a"):
                    pass
                self.armed = False
            except Interrupted:
                interrupts += 1
        self.assertGreater(interrupts, 100)
        # The last error may still refer to the last lock object.
        gc.collect()
        eventually("all are given back", lambda: not self.leases.held)


if __name__ == "__main__":
    unittest.main()
