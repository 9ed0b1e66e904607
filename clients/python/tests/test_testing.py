"""The test clusters, and the parts of the API that applications test with them.

The same tests run against the fake and against a real node, so the two cannot drift apart.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import queue
import socket
import subprocess
import sys
import threading
import unittest
import uuid
from unittest import mock

from mock_node import TEST_TIMEOUT, eventually, with_escalation

import oarlock
from oarlock import Client, LockHeld, LockLost, Refused, Terms, Unreachable, WaitTimeout
from oarlock._client import finish
from oarlock._requests import Request
from oarlock.fence import StaleToken
from oarlock.testing import Cluster, DevCluster, FakeCluster, _dev

# A binary built with fault injection refuses to start without this variable.
os.environ["OARLOCK_PROOF"] = "1"
#: A TTL that outlasts the tests, so that no renewal or expiry can explain a result.
LONG = 3_600


class CommonTests:
    cluster: Cluster

    def setUp(self) -> None:
        self.name = f"test/{uuid.uuid4()}"
        self.client = self.cluster.client(timeout=TEST_TIMEOUT)
        self.async_client = self.cluster.async_client(timeout=TEST_TIMEOUT)

    def test_hold_blocks_the_lock_until_it_is_released(self) -> None:
        release = self.cluster.hold(self.name, "anna")
        self.assertEqual(self.cluster.held()[self.name], ["anna"])
        for wait, kind in ((0, LockHeld), (0.05, WaitTimeout)):
            with self.assertRaisesRegex(kind, "held by anna") as caught:
                self.client.lock(self.name, wait=wait).acquire()
            self.assertFalse(caught.exception.held_by_caller)
        with self.client.lock(self.name, wait=TEST_TIMEOUT, on_wait=lambda _: release()) as lock:
            self.assertEqual((lock.name, lock.names), (self.name, (self.name,)))
        self.assertNotIn(self.name, self.cluster.held())

    def test_lose_is_noticed_immediately_with_its_reason(self) -> None:
        with self.assertRaisesRegex(LockLost, "force-released .reason: INC-1") as caught:
            with self.client.lock(self.name, ttl=LONG) as lock:
                self.assertEqual(lock.lost, False)
                self.cluster.lose(self.name, "INC-1")
                self.assertEqual(lock.lost, True)
        copy = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((copy.how, copy.reason), ("forced", "INC-1"))
        self.assertRaises(LookupError, self.cluster.lose, self.name)

    def test_release_reports_the_reason_of_an_unnoticed_force_release(self) -> None:
        with self.assertRaises(LockLost) as caught, self.client.lock(self.name, ttl=LONG) as lock:
            self.client.force_release(self.name, reason="INC-2", token=lock.token)
        self.assertEqual(caught.exception.reason, "INC-2")
        self.assertRaises(LockHeld, self.client.lock(self.name).acquire)

    def test_nested_acquire_names_the_caller_as_the_holder(self) -> None:
        other_settings = self.cluster.client(timeout=TEST_TIMEOUT, insecure=True)
        with self.client.lock(self.name, ttl=LONG, reason="import"):
            holder = self.client.inspect(self.name)["holders"][0]
            self.assertEqual(holder["metadata"], {"reason": "import"})
            for client, wait in ((self.client, 0), (self.client, 0.05), (other_settings, 0)):
                with self.assertRaisesRegex(LockHeld, "not reentrant") as caught:
                    client.lock(self.name, wait=wait).acquire()
                self.assertTrue(caught.exception.held_by_caller)
                self.assertNotIn("pass wait=", str(caught.exception))

    @with_escalation(0.1, 2, 20)
    def test_unrenewed_lease_expires(self, ttl: float) -> None:
        body = {"owner": "anna", "ttl_ms": round(ttl * 1_000)}
        finish(self.client._send(Request("POST", f"/v1/locks/{self.name}", "lease_id", body)))
        with self.client.lock(self.name, wait=TEST_TIMEOUT, owner="ben"):
            self.assertEqual(self.cluster.held()[self.name], ["ben"])

    def test_once_runs_once_per_tick_and_reports_a_lost_run(self) -> None:
        day = 366 * 86_400
        self.assertEqual([self.client.once(self.name, day, bool) for _ in "12"], [True, False])
        name = f"{self.name}/lost"
        self.assertRaises(LockLost, self.client.once, name, day, lambda _: self.cluster.lose(name))
        with self.assertRaises(LockHeld) as caught:
            self.client.once(name, day, bool)
        self.assertEqual(caught.exception.type, "tick-failed")

    def test_watch_yields_the_events_of_a_name_or_prefix(self) -> None:
        with self.client.watch(self.name) as one, self.client.watch(prefix=self.name) as many:
            self.cluster.hold(f"{self.name}/child")
            self.cluster.hold(self.name, "anna")
            self.cluster.lose(self.name, "stuck")
            granted, forced = one.next(TEST_TIMEOUT), one.next(TEST_TIMEOUT)
            self.assertEqual(many.next(TEST_TIMEOUT).lock, f"{self.name}/child")
            self.assertRaises(TimeoutError, one.next, 0.01)
        self.assertEqual(
            (granted.kind, granted.lock, granted.owner), ("granted", self.name, "anna")
        )
        self.assertEqual(
            (forced.kind, forced.token, forced.reason), ("forced", granted.token, "stuck")
        )
        self.assertEqual(list(one), [])
        with self.client.watch(self.name, from_revision=granted.revision + 1) as later:
            self.assertEqual(later.next(TEST_TIMEOUT), forced)

    def test_next_without_a_wait_returns_what_has_arrived(self) -> None:
        with self.client.watch(self.name) as events, self.client.observe(self.name) as leaders:
            self.assertIsNone(leaders.next(0))
            self.assertRaises(TimeoutError, leaders.next, 0)
            self.cluster.hold(self.name, "anna")()
            self.cluster.hold(self.name, "ben")
            # Any call of `next` could start a read, so the test looks at the buffers instead.
            eventually("all events have arrived", lambda: len(events._feed.source.items) == 3)
            source = leaders._feed.source
            eventually("ben was read", lambda: source._latest and source._latest.owner == "ben")
            kinds = [events.next(0).kind for _ in range(3)]
            self.assertEqual(kinds, ["granted", "released", "granted"])
            self.assertEqual(leaders.next(0).owner, "ben", "an observer skips former leaders")
            for watch in (events, leaders):
                self.assertRaises(TimeoutError, watch.next, 0)

    def test_async_next_without_a_wait_returns_what_has_arrived(self) -> None:
        async def run() -> None:
            client = self.async_client
            async with client.watch(self.name) as events, client.observe(self.name) as leaders:
                self.assertIsNone(await leaders.next(0))
                self.cluster.hold(self.name, "anna")
                for watch in (events, leaders):
                    eventually("the grant has arrived", lambda feed=watch._feed: feed.is_ready)
                    self.assertEqual((await watch.next(0)).owner, "anna")
                    with self.assertRaises(TimeoutError):
                        await watch.next(0)

        asyncio.run(run())

    def test_close_ends_the_iteration_of_another_thread(self) -> None:
        seen: queue.Queue[object] = queue.Queue()
        leaders = self.client.observe(self.name)
        thread = threading.Thread(target=lambda: [seen.put(it) for it in leaders])
        thread.start()
        self.assertIsNone(seen.get(timeout=TEST_TIMEOUT))
        leaders.close()
        thread.join(TEST_TIMEOUT)
        self.assertFalse(thread.is_alive())

    def test_observer_follows_the_leader(self) -> None:
        async def run() -> None:
            client = self.async_client
            async with client.observe(self.name) as leaders:
                self.assertIsNone(await leaders.next(TEST_TIMEOUT))
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(leaders.next(), 0.01)
                async with client.campaign(self.name, owner="anna", metadata={"at": "a:1"}) as lock:
                    leader = await leaders.next(TEST_TIMEOUT)
                    self.assertEqual(leader, oarlock.Leader("anna", lock.token, {"at": "a:1"}))
                    self.assertEqual(await client.leader(self.name), leader)
                self.assertIsNone(await leaders.next(TEST_TIMEOUT))

        asyncio.run(run())
        self.assertIsNone(self.client.leader(self.name))

    def test_cancel_on_loss_cancels_only_the_block(self) -> None:
        async def run() -> None:
            with self.assertRaisesRegex(LockLost, "INC-3"):
                async with self.async_client.lock(self.name, ttl=LONG, cancel_on_loss=True):
                    self.cluster.lose(self.name, "INC-3")
                    await asyncio.sleep(TEST_TIMEOUT)
                    self.fail("the block was not cancelled")
            self.assertEqual(getattr(asyncio.current_task(), "cancelling", int)(), 0)
            # A loss at the very end of the block must not cancel the code after it.
            with self.assertRaises(LockLost):
                async with self.async_client.lock(self.name, ttl=LONG, cancel_on_loss=True):
                    self.cluster.lose(self.name)
            await self.async_client.inspect(self.name)
            with self.assertRaisesRegex(RuntimeError, "async with"):
                await self.async_client.lock(self.name, cancel_on_loss=True).acquire()

        asyncio.run(run())

    def test_cancel_on_loss_propagates_other_cancellations(self) -> None:
        async def run() -> None:
            async with self.async_client.lock(self.name, ttl=LONG, cancel_on_loss=True):
                asyncio.current_task().cancel()
                await asyncio.sleep(TEST_TIMEOUT)

        self.assertRaises(asyncio.CancelledError, asyncio.run, run())
        self.assertNotIn(self.name, self.cluster.held())


class Fake(CommonTests, unittest.TestCase):
    def setUp(self) -> None:
        self.cluster = FakeCluster()
        self.addCleanup(self.cluster.close)
        super().setUp()

    def test_fake_needs_no_socket_and_ignores_the_environment(self) -> None:
        with mock.patch("socket.socket", side_effect=AssertionError):
            with mock.patch.dict(os.environ, OARLOCK_CA="/nonexistent", OARLOCK_AS="run 1"):
                with self.cluster.client().lock("a"):
                    self.assertEqual(list(self.cluster.held()), ["a"])

    def test_unsupported_features_are_rejected(self) -> None:
        for call in (
            self.client.lock("a", terms=Terms(build=1)).acquire,
            self.client.lock("a", holder="run 1").acquire,
            self.client.holder("run 1").release,
        ):
            with self.assertRaisesRegex(Refused, "does not support") as caught:
                call()
            self.assertEqual(caught.exception.type, "unsupported")

    def test_outage_affects_clients_but_not_controls(self) -> None:
        lock = self.client.lock("a", ttl=LONG).acquire()
        self.assertRaisesRegex(ValueError, "unknown outage", self.cluster.start_outage, "down")

        self.cluster.start_outage("lost-responses")
        self.assertRaises(Unreachable, self.cluster.client(timeout=0.1).inspect, "a")
        with self.assertRaises(Unreachable):
            asyncio.run(self.cluster.async_client(timeout=0.1).inspect("a"))
        self.cluster.lose("a")
        self.cluster.hold("a", "anna")
        self.assertEqual(self.cluster.held(), {"a": ["anna"]})
        self.assertFalse(lock.lost, "the holder cannot learn of the loss during the outage")

        self.cluster.end_outage()
        self.assertRaises(LockLost, lock.release)

    def test_closed_fake_is_unreachable_and_ends_its_locks(self) -> None:
        lock = self.client.lock("a").acquire()
        self.cluster.close()
        lock.release()
        with self.assertRaises(Unreachable):
            Client(self.cluster.endpoint, timeout=0.05).inspect("a")


class Real(CommonTests, unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = DevCluster()
        cls.addClassCleanup(cls.cluster.close)

    def test_node_stops_when_the_test_process_dies(self) -> None:
        program = (
            "import os; from oarlock.testing import DevCluster\n"
            "cluster = DevCluster()\n"
            "print(cluster.endpoint, flush=True)\n"
            "os._exit(0)"
        )
        port = int(subprocess.check_output([sys.executable, "-c", program]).split(b":")[1])

        def is_stopped() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) != 0

        eventually("the node has stopped", is_stopped)

    def test_missing_binary_is_explained(self) -> None:
        self.assertRaisesRegex(FileNotFoundError, "OARLOCK_BIN", DevCluster, "/nonexistent")


class Ports(unittest.TestCase):
    def test_port_with_a_busy_neighbour_is_not_chosen(self) -> None:
        create_server = socket.create_server

        def with_every_eighth_port_busy(address):
            if address[1] != 0 and address[1] % 8 == 0:
                raise OSError("address already in use")
            return create_server(address)

        with mock.patch("socket.create_server", with_every_eighth_port_busy):
            ports = [_dev._free_port() for _ in range(100)]
        self.assertEqual([port for port in ports if port % 8 in (6, 7)], [])


class Mocks(unittest.TestCase):
    def test_every_error_works_as_a_side_effect_and_can_be_pickled(self) -> None:
        public = [getattr(oarlock, name) for name in oarlock.__all__]
        errors = [it for it in public if isinstance(it, type) and issubclass(it, Exception)]
        self.assertIn(LockHeld, errors)
        for kind in [*errors, StaleToken]:
            with self.assertRaises(kind) as caught:
                mock.Mock(side_effect=kind)()
            self.assertEqual(str(pickle.loads(pickle.dumps(caught.exception))), "")
