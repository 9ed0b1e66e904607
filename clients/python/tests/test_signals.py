"""`lock.ended`, `lock.lost` and `cancel_on_loss`."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from mock_node import TEST_TIMEOUT, eventually
from test_faults import WithNodes, healthy

from oarlock import AsyncClient, AsyncLock, Client, LockHeld, LockLost, WaitEnded
from oarlock.testing import FakeCluster

#: A TTL that outlasts the tests, so that no expiry can explain a result.
LONG = 3_600


async def resign(lock) -> None:
    await lock.release()


class WithFake(unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = FakeCluster()
        self.threads = ThreadPoolExecutor()
        self.addCleanup(self.threads.shutdown)
        self.addCleanup(self.cluster.close)
        self.client = self.cluster.client(timeout=TEST_TIMEOUT)
        self.async_client = self.cluster.async_client(timeout=TEST_TIMEOUT)


class Blocking(WithFake):
    def test_release_by_another_thread_sets_only_ended(self) -> None:
        with self.client.lock("a", ttl=LONG, on_lost=self.fail) as lock:
            self.assertEqual((lock.ended, lock.ended.wait(0)), (False, False))
            self.threads.submit(lock.release)
            self.assertIs(lock.ended.wait(TEST_TIMEOUT), True)
            self.assertEqual((lock.ended, lock.lost, lock.lost.wait()), (True, False, False))

    def test_signals_that_were_read_before_the_acquire_follow_the_lock(self) -> None:
        lock = self.client.lock("a", ttl=LONG)
        signals = [lock.ended, lock.lost]
        waits = [self.threads.submit(signal.wait, TEST_TIMEOUT) for signal in signals]
        self.assertEqual([signal.wait(0.05) for signal in signals], [False, False])
        lock.acquire()
        self.assertEqual([wait.done() for wait in waits], [False, False])
        self.cluster.lose("a")
        self.assertEqual([wait.result() for wait in waits], [True, True])
        self.assertEqual(signals, [True, True])

    def test_signals_stay_set_until_the_next_grant(self) -> None:
        lock = self.client.campaign("a", ttl=LONG)
        signals = [lock.ended, lock.lost]
        with self.assertRaises(LockLost), lock:
            self.cluster.lose("a")

        release = self.cluster.hold("a")
        acquiring = self.threads.submit(lock.acquire)
        eventually("the lock has a waiter", lambda: self.client.inspect("a")["waiters"])
        self.assertEqual(signals, [True, True], "a worker must not continue on a standby")
        release()
        acquiring.result(TEST_TIMEOUT)
        self.assertEqual(signals, [False, False])
        self.cluster.lose("a")
        self.assertEqual(signals, [True, True])

    def test_signals_of_a_grant_stay_set_after_the_next_grant(self) -> None:
        lock = self.client.campaign("a", ttl=LONG)
        with self.assertRaises(LockLost), lock:
            signals = [lock.ended, lock.lost]
            self.cluster.lose("a")
            signals += [lock.ended, lock.lost]

        with lock:
            self.assertEqual(signals, [True] * 4, "a worker of the earlier term must stop")
            self.assertEqual([lock.ended, lock.lost], [False, False])

    def test_failed_acquire_sets_ended(self) -> None:
        self.cluster.hold("a")
        lock = self.client.lock("a")
        waits = [
            self.threads.submit(signal.wait, TEST_TIMEOUT) for signal in (lock.ended, lock.lost)
        ]
        self.assertRaises(LockHeld, lock.acquire)
        self.assertEqual([wait.result() for wait in waits], [True, False])

    def test_cancelled_wait_sets_ended(self) -> None:
        self.cluster.hold("a")
        lock = self.client.campaign("a")
        acquiring = self.threads.submit(lock.acquire)
        eventually("the lock has a waiter", lambda: self.client.inspect("a")["waiters"])
        self.assertFalse(lock.ended)
        lock.release()
        self.assertRaises(WaitEnded, acquiring.result, TEST_TIMEOUT)
        self.assertEqual((lock.ended, lock.lost), (True, False))

    def test_signal_does_not_keep_an_abandoned_lock_object_alive(self) -> None:
        ended = self.client.lock("a", ttl=LONG).__enter__().ended
        self.assertTrue(ended.wait(TEST_TIMEOUT))


class Asyncio(WithFake):
    def test_signals_that_were_read_before_the_acquire_follow_each_grant(self) -> None:
        async def run() -> None:
            lock = self.async_client.lock("a", ttl=LONG)
            signals = [lock.ended, lock.lost]
            waits = asyncio.gather(*(signal.wait() for signal in signals))
            self.assertEqual([await signal.wait(0.05) for signal in signals], [False, False])
            async with lock:
                self.assertFalse(waits.done())
            self.assertEqual(await waits, [True, False])

            await lock.acquire()
            self.assertEqual(signals, [False, False])
            self.cluster.lose("a")
            self.assertEqual([await signal.wait() for signal in signals], [True, True])

        asyncio.run(run())

    def test_cancel_on_loss_cancels_the_block_when_another_task_releases(self) -> None:
        async def run(is_on_another_loop: bool) -> None:
            lock = self.async_client.campaign("a", ttl=LONG, cancel_on_loss=True, on_lost=self.fail)
            with self.assertRaisesRegex(LockLost, "released by another task") as caught:
                async with lock:
                    if is_on_another_loop:
                        release = asyncio.wrap_future(
                            self.threads.submit(asyncio.run, resign(lock))
                        )
                    else:
                        release = asyncio.ensure_future(resign(lock))
                    await asyncio.sleep(TEST_TIMEOUT)
            await release
            self.assertEqual((caught.exception.how, lock.lost), ("released", False))
            self.assertEqual(getattr(asyncio.current_task(), "cancelling", int)(), 0)

        for is_on_another_loop in (False, True):
            asyncio.run(run(is_on_another_loop))

    def test_cancel_on_loss_lets_the_block_release_its_own_lock(self) -> None:
        async def run(wrap) -> None:
            async with self.async_client.lock("a", ttl=LONG, cancel_on_loss=True) as lock:
                await wrap(lock.release())
                self.assertFalse((await self.async_client.inspect("a"))["held"])

        asyncio.run(run(lambda release: release))
        asyncio.run(run(lambda release: asyncio.wait_for(release, TEST_TIMEOUT)))
        asyncio.run(run(asyncio.shield))

    def test_release_is_a_coroutine_function(self) -> None:
        # Frameworks await the result of a hook only if it passes this check.
        for cancel_on_loss in (False, True):
            lock = self.async_client.lock("a", cancel_on_loss=cancel_on_loss)
            self.assertTrue(inspect.iscoroutinefunction(lock.release))
            self.assertTrue(inspect.ismethod(lock.release))
            self.assertEqual(lock.release.__name__, "release")

    def test_release_calls_the_method_of_the_class(self) -> None:
        lock = self.async_client.lock("a", cancel_on_loss=True)
        with mock.patch.object(AsyncLock, "release", autospec=True) as release:
            asyncio.run(lock.release())
        release.assert_awaited_once_with(lock)

    def test_release_of_a_mock_can_be_awaited(self) -> None:
        asyncio.run(resign(mock.create_autospec(AsyncLock, instance=True)))
        asyncio.run(resign(mock.AsyncMock(spec=AsyncLock)))


class Order(WithNodes):
    """The next holder can start as soon as a node has received the release."""

    def test_ended_is_set_before_the_release_is_sent(self) -> None:
        ended_at_request = {}

        def handler(request):
            ended_at_request[request.method] = bool(lock.ended)
            return healthy(request)

        lock = Client(self.node(handler).endpoint).lock("a", ttl=LONG)
        lock.acquire().release()
        self.assertEqual(ended_at_request, {"POST": False, "DELETE": True})

    def test_cancelled_block_does_no_step_after_the_release_is_sent(self) -> None:
        node = self.node()

        async def run() -> None:
            lock = AsyncClient(node.endpoint).lock("a", ttl=LONG, cancel_on_loss=True)
            with contextlib.suppress(LockLost):
                async with lock:
                    release = asyncio.ensure_future(resign(lock))
                    # This task is ready to continue when the other one starts the release.
                    await asyncio.sleep(0)
                    self.fail("the block continued")
            await release

        asyncio.run(run())
