"""`AsyncClient.lead`, with work that ends in unusual ways."""

from __future__ import annotations

import asyncio
import unittest
from unittest import mock

from mock_node import TEST_TIMEOUT

from oarlock import AsyncLock, _leading
from oarlock.testing import FakeCluster


class Lead(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        self.cluster = self.enterContext(FakeCluster())
        self.client = self.cluster.async_client(timeout=TEST_TIMEOUT)
        self.enterContext(mock.patch.object(_leading, "CAMPAIGN_DELAY", 0))
        self.tokens: asyncio.Queue[int] = asyncio.Queue()

    async def next_token(self) -> int:
        return await asyncio.wait_for(self.tokens.get(), TEST_TIMEOUT)

    async def expect_stopped(self, leading: asyncio.Task) -> None:
        await asyncio.wait({leading}, timeout=TEST_TIMEOUT)
        self.assertTrue(leading.cancelled())
        self.assertEqual(self.cluster.held(), {})

    async def test_work_runs_again_after_every_kind_of_end(self) -> None:
        async def fail() -> None:
            raise ConnectionError("no database")

        async def await_cancelled_task() -> None:
            raise asyncio.CancelledError

        async def fail_in_group() -> None:
            # Before Python 3.13, this leaves a cancellation request on the current task.
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(fail())

        async def lose() -> None:
            self.cluster.lose("a", "INC-4")
            await asyncio.Future()

        async def succeed() -> None:
            pass

        terms = [fail, await_cancelled_task, fail_in_group, lose, succeed, asyncio.Future]
        remaining = iter(terms)

        async def work(lock: AsyncLock) -> None:
            self.tokens.put_nowait(lock.token)
            await next(remaining)()

        with self.assertLogs("oarlock") as logs:
            leading = asyncio.create_task(self.client.lead("a", work))
            tokens = [await self.next_token() for _ in terms]
        self.assertEqual(tokens, sorted(set(tokens)))
        for text in ("no database", "was cancelled", "INC-4"):
            self.assertIn(text, "\n".join(logs.output))
        leading.cancel()
        await self.expect_stopped(leading)

    async def test_cancellation_keeps_the_lock_until_a_failing_cleanup_has_ended(self) -> None:
        may_end = asyncio.Event()

        async def work(lock: AsyncLock) -> None:
            try:
                self.tokens.put_nowait(lock.token)
                await asyncio.Future()
            finally:
                self.tokens.put_nowait(lock.token)
                await may_end.wait()
                raise ConnectionError("no database")

        leading = asyncio.create_task(self.client.lead("a", work, owner="anna", retry_on=()))
        await self.next_token()
        leading.cancel()
        await self.next_token()
        self.assertEqual((leading.done(), self.cluster.held()), (False, {"a": ["anna"]}))
        with self.assertLogs("oarlock") as logs:
            may_end.set()
            await self.expect_stopped(leading)
        self.assertIn("no database", "\n".join(logs.output))

    async def test_invalid_arguments_raise_instead_of_being_retried(self) -> None:
        with self.assertRaises(TypeError):
            await asyncio.wait_for(self.client.lead("a", None), TEST_TIMEOUT)
        with self.assertRaises(ValueError):
            await asyncio.wait_for(self.client.lead("a", mock.AsyncMock(), ttl=-1), TEST_TIMEOUT)
        with self.assertRaises(TypeError):
            leading = self.client.lead("a", mock.AsyncMock(), retry_on=[OSError])
            await asyncio.wait_for(leading, TEST_TIMEOUT)

    async def test_work_that_cannot_start_raises_after_the_release(self) -> None:
        async def without_parameter() -> None:
            pass

        for work, error in (
            (lambda _: None, TypeError),
            (without_parameter, TypeError),
            (mock.Mock(side_effect=KeyError), KeyError),
        ):
            with self.subTest(work), self.assertRaises(error):
                await asyncio.wait_for(self.client.lead("a", work), TEST_TIMEOUT)
            self.assertEqual(self.cluster.held(), {})

    async def test_error_outside_retry_on_raises_unless_the_lock_was_lost(self) -> None:
        async def fail_as_expected() -> None:
            raise KeyError

        async def fail_after_loss() -> None:
            try:
                self.cluster.lose("a", "INC-4")
                await asyncio.Future()
            finally:
                raise ConnectionError("transaction aborted")

        async def fail() -> None:
            raise ConnectionError("no database")

        terms = iter([fail_as_expected, fail_after_loss, fail])
        leading = self.client.lead("a", lambda _: next(terms)(), retry_on=KeyError)
        with self.assertLogs("oarlock"), self.assertRaisesRegex(ConnectionError, "no database"):
            await asyncio.wait_for(leading, TEST_TIMEOUT)
        self.assertEqual(self.cluster.held(), {})
