"""Many locks in one program."""

from __future__ import annotations

import asyncio
import math
import threading
import uuid
from unittest import mock

from mock_node import PATIENCE, UPGRADE, Heard, Reply, eventually, lease
from test_faults import WithNodes, healthy

from oarlock import AsyncClient, AsyncLock, _clock, _holding
from oarlock._http import CALLS_MAX

#: No renewal is due until a test moves the clock.
TTL = 3_000


def acquire_all(endpoint: str, count: int) -> list[AsyncLock]:
    """Asks for so many locks at the same time."""

    async def acquire() -> list[AsyncLock]:
        client = AsyncClient(endpoint, timeout=PATIENCE)
        return await asyncio.gather(*(client.lock("a", ttl=TTL).acquire() for _ in range(count)))

    return asyncio.run(acquire())


class Many(WithNodes):
    """The connections that they share."""

    def setUp(self) -> None:
        # A slow machine must not make the client repeat a request on another connection.
        self.set(PATIENCE=PATIENCE, TRY_SECONDS_MAX=PATIENCE)
        self.ahead, now = 0.0, _clock.now
        for patch in (
            mock.patch.object(_holding, "PATIENCE_MOST", PATIENCE),
            mock.patch.object(_clock, "now", lambda: now() + self.ahead),
        ):
            patch.start()
            self.addCleanup(patch.stop)

    def renew(self, locks: list[AsyncLock]) -> None:
        """Moves the clock until all renewals are due, and waits for their answers."""
        # The background thread plans the next renewal right after it has counted an answer.
        eventually("they are planned", lambda: all(lock._last.due < math.inf for lock in locks))
        self.ahead += TTL / 3
        eventually("they are renewed", lambda: all(lock.remaining() > TTL / 2 for lock in locks))

    def test_a_burst_of_calls_leaves_its_connections_to_the_next_one(self) -> None:
        burst = threading.Barrier(CALLS_MAX, timeout=PATIENCE)

        def together(heard: Heard) -> Reply:
            burst.wait()
            return healthy(heard)

        node = self.node(together)
        for count in (CALLS_MAX, 3 * CALLS_MAX):
            acquire_all(node.endpoint, count)
            self.assertEqual(node.connections, CALLS_MAX)

    def test_renewals_that_are_due_together_share_one_connection(self) -> None:
        def answer(heard: Heard) -> Reply:
            if heard.path == "/v1/calls":
                return UPGRADE
            return Reply(200, {**lease(heard.ttl_ms), "lease_id": uuid.uuid4().hex})

        node = self.node(answer)
        locks = acquire_all(node.endpoint, 300)
        moments = {round(lock._last.due) for lock in locks}
        self.assertLess(len(moments), 10, "locks with one TTL are due at few moments")
        taken = node.connections
        for rounds in (1, 2):
            self.renew(locks)
            self.assertEqual(len(node.asked("POST", "renew")), 300 * rounds)
            self.assertEqual(node.connections, taken + rounds)

    def test_many_locks_are_kept_when_each_needs_a_connection_of_its_own(self) -> None:
        node = self.node()
        locks = acquire_all(node.endpoint, 50)
        for _ in range(2):
            self.renew(locks)
        self.assertEqual(len(node.asked("GET", "/v1/calls")), 1, "it is not asked each time")
