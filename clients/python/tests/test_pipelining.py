"""Connection use when one program holds many locks."""

from __future__ import annotations

import asyncio
import math
import threading
import time
import uuid
from unittest import mock

from mock_node import (
    TEST_TIMEOUT,
    UPGRADE,
    ReceivedRequest,
    Reply,
    eventually,
    lease,
    problem,
    with_escalation,
)
from test_faults import WithNodes, healthy

from oarlock import AsyncClient, AsyncLock, _clock, _renewal
from oarlock._waits import calls_max

CALLS_MAX = calls_max()

#: Long enough that no renewal is due until a test advances the clock.
TTL = 3_000


def acquire_all(endpoint: str, count: int) -> list[AsyncLock]:
    """Acquires `count` locks concurrently."""

    async def acquire() -> list[AsyncLock]:
        client = AsyncClient(endpoint, timeout=TEST_TIMEOUT)
        return await asyncio.gather(*(client.lock("a", ttl=TTL).acquire() for _ in range(count)))

    return asyncio.run(acquire())


def pipelining(request: ReceivedRequest) -> Reply:
    """Grants every lock immediately, and accepts pipelined connections."""
    if request.path == "/v1/calls":
        return UPGRADE
    return Reply(200, {**lease(request.ttl_ms), "lease_id": uuid.uuid4().hex})


class Pipelining(WithNodes):
    """Sharing of connections between locks."""

    def setUp(self) -> None:
        # On a slow host, a hedged request would open an additional connection.
        self.set(HEDGE_DELAY=TEST_TIMEOUT, ATTEMPT_SECONDS_MAX=TEST_TIMEOUT)
        self.ahead, now = 0.0, _clock.now
        for patch in (
            mock.patch.object(_renewal, "HEDGE_DELAY_MAX", TEST_TIMEOUT),
            mock.patch.object(_clock, "now", lambda: now() + self.ahead),
        ):
            patch.start()
            self.addCleanup(patch.stop)

    def renew(self, locks: list[AsyncLock]) -> None:
        """Advances the clock until all renewals are due, and waits for their responses."""
        # The background thread schedules the next renewal right after it has applied a response.
        eventually("they are planned", lambda: all(lock._last.due < math.inf for lock in locks))
        self.ahead += TTL / 3
        eventually("they are renewed", lambda: all(lock.remaining() > TTL / 2 for lock in locks))

    def test_connections_of_a_burst_are_reused(self) -> None:
        burst = threading.Barrier(CALLS_MAX, timeout=TEST_TIMEOUT)

        def together(request: ReceivedRequest) -> Reply:
            burst.wait()
            return healthy(request)

        node = self.node(together)
        for count in (CALLS_MAX, 3 * CALLS_MAX):
            acquire_all(node.endpoint, count)
            self.assertEqual(node.connections, CALLS_MAX)

    def test_concurrent_renewals_are_pipelined(self) -> None:
        node = self.node(pipelining)
        locks = acquire_all(node.endpoint, 300)
        moments = {round(lock._last.due) for lock in locks}
        self.assertLess(len(moments), 10, "locks with one TTL are due at few moments")
        taken = node.connections
        for rounds in (1, 2):
            self.renew(locks)
            self.assertEqual(len(node.requests("POST", "renew")), 300 * rounds)
            self.assertEqual(node.connections, taken + 1)

    def test_pipelined_connection_is_replaced_after_a_restore(self) -> None:
        node = self.node(pipelining)
        locks = acquire_all(node.endpoint, 10)
        self.renew(locks)
        locks[0]._last.nodes.cluster.id = "2" * 32
        self.renew(locks)
        upgrade = node.requests("GET", "/v1/calls")[-1]
        self.assertEqual(upgrade.headers.get("oarlock-cluster"), "2" * 32)

    def test_pipelined_connection_is_replaced_after_a_rejection(self) -> None:
        node = self.node(pipelining)
        locks = acquire_all(node.endpoint, 10)
        self.renew(locks)
        rejections = iter([problem("no-leader", 503)])
        node.handler = lambda request: next(rejections, None) or pipelining(request)
        for _ in range(2):
            self.renew(locks)
        self.assertEqual(len(node.requests("GET", "/v1/calls")), 2)

    @with_escalation(1, 3, 10)
    def test_batch_waits_longer_than_the_hedging_delay(self, hedge_delay: float) -> None:
        def slow_upgrade(request: ReceivedRequest) -> Reply:
            if request.path != "/v1/calls":
                return healthy(request)
            time.sleep(1.3 * hedge_delay)
            return UPGRADE

        node = self.node(slow_upgrade)
        with mock.patch.object(_renewal, "HEDGE_DELAY_MAX", hedge_delay):
            locks = acquire_all(node.endpoint, 10)
        nodes = locks[0]._last.nodes
        with mock.patch.object(nodes, "renew", wraps=nodes.renew) as renew_individually:
            self.renew(locks)
        renew_individually.assert_not_called()

    def test_renewals_fall_back_to_individual_requests(self) -> None:
        node = self.node()
        locks = acquire_all(node.endpoint, 50)
        for _ in range(2):
            self.renew(locks)
        self.assertEqual(len(node.requests("GET", "/v1/calls")), 1, "it is not asked each time")
