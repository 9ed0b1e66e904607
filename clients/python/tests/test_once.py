"""`once`: a job that multiple hosts start at each tick runs exactly once per tick.

`OARLOCK_TICKS` and `OARLOCK_TICK_SECONDS` select a longer run of the test with twenty hosts.
"""

from __future__ import annotations

import asyncio
import os
import time
import unittest
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from cluster import WithCluster
from mock_node import Node, Reply, lease, problem, with_escalation

from oarlock import AsyncClient, Client, LockHeld, Terms

HOSTS = 20
TICKS = int(os.environ.get("OARLOCK_TICKS", "4"))
TICK_SECONDS = os.environ.get("OARLOCK_TICK_SECONDS")


class Requests(unittest.TestCase):
    """The requests that a mock node receives, and the handling of its rejections."""

    def setUp(self) -> None:
        self.node = Node(lambda _: Reply(200, {**lease(), "released": True}))
        self.addCleanup(self.node.stop)
        with mock.patch.dict(os.environ, OARLOCK_AS="all machines"):
            self.client = Client(self.node.endpoint)

    def test_request_has_a_min_hold_and_no_name_or_wait(self) -> None:
        self.assertTrue(self.client.once("a", 600, bool))
        body = self.node.received[0].body
        self.assertEqual((body["min_hold_ms"], {"as", "wait_ms"} & set(body)), (540_000, set()))

    def test_freeze_is_an_error(self) -> None:
        self.node.handler = lambda _: problem("frozen", 409)
        self.assertRaises(LockHeld, self.client.once, "a", 600, self.fail)

    def test_invalid_arguments_do_not_consume_the_tick(self) -> None:
        self.assertRaises(TypeError, self.client.once, "a", 600, None)
        self.assertRaises(ValueError, self.client.once, "a", 0, bool)
        self.assertRaises(ValueError, self.client.once, "a", 600, bool, terms=Terms(min_hold=1))
        self.assertEqual(self.node.received, [])


class Ticks(WithCluster):
    """Ticks against a real cluster."""

    def test_rejection_inside_the_work_propagates_and_consumes_the_tick(self) -> None:
        client = Client(self.endpoints, timeout=60)
        with self.assertRaises(LockHeld):
            client.once(self.name, 3600, lambda _: client.lock(self.name).acquire())
        self.assertFalse(client.once(self.name, 3600, self.fail))

    def test_asyncio_awaits_the_work_under_the_lock(self) -> None:
        client, seen = AsyncClient(self.endpoints, timeout=60), []

        async def work(_lock) -> None:
            seen.append((await client.inspect(self.name))["held"])

        ran = [asyncio.run(client.once(self.name, 3600, work)) for _ in range(2)]
        self.assertEqual((ran, seen), ([True, False], [True]))

    @with_escalation(*([float(TICK_SECONDS)] if TICK_SECONDS else [1, 5, 25, 125]))
    def test_twenty_hosts_run_a_short_job_once_per_tick(self, seconds: float) -> None:
        nodes, begins = self.endpoints.split(","), time.monotonic() + seconds

        def host(number: int) -> list[int]:
            """Returns the ticks in which this host ran the job. The last host is half a tick
            late.
            """
            client = Client(nodes[number % len(nodes)], timeout=60)
            behind = seconds / 2 * number / (HOSTS - 1)
            ran = []
            for tick in range(TICKS):
                time.sleep(max(begins + tick * seconds + behind - time.monotonic(), 0))
                if client.once(self.name, seconds, lambda _: time.sleep(0.01)):
                    ran.append(tick)
            return ran

        with ThreadPoolExecutor(HOSTS) as threads:
            runs = Counter(tick for ran in threads.map(host, range(HOSTS)) for tick in ran)
        self.assertEqual({tick: runs[tick] for tick in range(TICKS) if runs[tick] != 1}, {})
