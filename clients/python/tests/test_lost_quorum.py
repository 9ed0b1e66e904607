"""Messages when two nodes are down, and the third has no leader or is starting."""

from __future__ import annotations

from mock_node import (
    HANG,
    TEST_TIMEOUT,
    Reply,
    eventually,
    lease,
    problem,
    refusing,
    with_escalation,
)
from test_faults import WithNodes

from oarlock import Client, LockLost, UnknownOutcome, Unreachable

SILENT = (HANG, "may have lost its quorum")
LEADERLESS = (problem("no-leader", 503), "no reachable node has a leader with a quorum")


class LostQuorum(WithNodes):
    @with_escalation(0.5, 3, 15)
    def test_failed_call_names_the_quorum(self, timeout: float) -> None:
        for (reply, text), error in ((SILENT, UnknownOutcome), (LEADERLESS, Unreachable)):
            survivor = self.node(lambda _, reply=reply: reply)
            client = Client([survivor.endpoint, refusing(self), refusing(self)], timeout=timeout)
            with self.assertRaisesRegex(error, text):
                client.lock("a").acquire()

    @with_escalation(0.5, 3, 15)
    def test_failed_call_shows_reason_of_starting_node(self, timeout: float) -> None:
        reply = problem("not-ready", 503, starting=True, detail="waiting to bootstrap")
        endpoints = [refusing(self), self.node(lambda _: reply).endpoint, refusing(self)]
        for call in (lambda it: it.lock("a").acquire(), lambda it: it.inspect("a"), Client.status):
            with self.assertRaisesRegex(Unreachable, "waiting to bootstrap") as caught:
                call(Client(endpoints, timeout=timeout))
            self.assertNotIn("check the endpoints", str(caught.exception))

    @with_escalation(1, 4, 15)
    def test_lost_lock_names_the_quorum(self, ttl: float) -> None:
        for reply, text in (SILENT, LEADERLESS):
            survivor = self.node(lambda _: Reply(200, lease(int(ttl * 1000))))
            endpoints = [survivor.endpoint, refusing(self), refusing(self)]
            lock = Client(endpoints, timeout=TEST_TIMEOUT).lock("a", ttl=ttl).acquire()
            survivor.handler = lambda _, reply=reply: reply
            eventually("the lock is lost", lambda lock=lock: lock.lost)
            with self.assertRaisesRegex(LockLost, text):
                lock.raise_if_lost()

    @with_escalation(0.5, 3, 15)
    def test_response_ends_the_suspicion(self, timeout: float) -> None:
        node = self.node(lambda _: problem("no-leader", 503))
        client = Client(node.endpoint, timeout=timeout)
        with self.assertRaises(Unreachable):
            client.inspect("a")
        node.handler = lambda _: problem("overloaded", 503)
        with self.assertRaises(Unreachable) as caught:
            client.inspect("a")
        self.assertNotIn("no reachable node", str(caught.exception))
