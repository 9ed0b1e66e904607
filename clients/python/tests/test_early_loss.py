"""Locks that are lost before the program receives them."""

from __future__ import annotations

import asyncio

from cluster import WithCluster
from mock_node import TEST_TIMEOUT, Node, Reply, eventually, lease, with_escalation
from test_faults import WithNodes

from oarlock import AsyncClient, Client, LockLost, Terms


class LateResponses(WithNodes):
    def setUp(self) -> None:
        super().setUp()
        # Grants and renewals succeed, but leave no time to use the lock.
        self.late_node = Node(lambda _: Reply(200, {**lease(0), "released": True}))
        self.addCleanup(self.late_node.stop)

    def test_block_does_not_start(self) -> None:
        with self.assertRaises(LockLost), Client(self.late_node.endpoint).lock("a"):
            self.fail("the block ran")
        eventually("the lease is released", lambda: self.late_node.requests("DELETE", "leases"))

    def test_async_block_does_not_start(self) -> None:
        async def work() -> None:
            async with AsyncClient(self.late_node.endpoint).lock("a"):
                self.fail("the block ran")

        with self.assertRaises(LockLost):
            asyncio.run(work())
        eventually("the lease is released", lambda: self.late_node.requests("DELETE", "leases"))

    def test_acquire_returns_a_lock_that_reports_the_loss(self) -> None:
        lock = Client(self.late_node.endpoint).lock("a").acquire()
        self.assertTrue(lock.ended)
        self.assertRaises(LockLost, lock.release)


class BusyCaller(WithCluster):
    @with_escalation(1, 5, 20)
    def test_block_does_not_start_if_on_wait_outlasts_max_hold(self, max_hold: float) -> None:
        client = Client(self.endpoints)
        first = client.lock(self.name).acquire()

        def on_wait(_place) -> None:
            first.release()
            eventually("the next grant has ended", lambda: not client.inspect(self.name)["held"])

        terms = Terms(max_hold=max_hold)
        waiter = client.lock(self.name, wait=TEST_TIMEOUT, terms=terms, on_wait=on_wait)
        with self.assertRaises(LockLost), waiter:
            self.fail("the block ran")

    @with_escalation(1, 5, 20)
    def test_job_does_not_start_if_event_loop_is_busy_past_max_hold(self, max_hold: float) -> None:
        client = Client(self.endpoints)

        async def job(_lock) -> None:
            self.fail("the job ran")

        async def block_event_loop() -> None:
            eventually("the grant", lambda: client.inspect(self.name)["held"])
            eventually("the grant has ended", lambda: not client.inspect(self.name)["held"])

        async def start_tick() -> None:
            terms = Terms(max_hold=max_hold)
            once = AsyncClient(self.endpoints).once(self.name, 3600, job, terms=terms)
            await asyncio.gather(once, block_event_loop())

        with self.assertRaisesRegex(LockLost, "before its job could start"):
            asyncio.run(start_tick())
