"""Watches and observers when streams break, stall or lose their history."""

from __future__ import annotations

import json

from mock_node import HANG, TEST_TIMEOUT, Reply, eventually, problem, refusing, with_escalation
from test_faults import WithNodes

from oarlock import Client, Refused, Unreachable
from oarlock._watch import BUFFERED_EVENTS_MAX


def stream(*frames: str, then: str = "cut") -> Reply:
    return Reply(200, "".join(frames) or ": ping\n\n", "text/event-stream", then)


def event(revision: int, kind: str = "granted", lock: str = "a") -> str:
    data = json.dumps({"lock": lock, "revision": revision})
    return f"id: {revision}\nevent: {kind}\ndata: {data}\n\n"


def heartbeat(revision: int) -> str:
    return f"id: {revision}\n: ping\n\n"


def held_by(owner: str, token: int) -> Reply:
    return Reply(200, {"lock": "a", "holders": [{"owner": owner, "token": token}]})


class Watches(WithNodes):
    def scripted(self, *replies: Reply):
        script = iter(replies)
        return self.node(lambda _: next(script, HANG))

    def client(self, *nodes) -> Client:
        return Client([node.endpoint for node in nodes], timeout=TEST_TIMEOUT)

    def test_watch_resumes_at_another_node_after_the_last_heartbeat(self) -> None:
        for ending in ("", "event: end\ndata: {}\n\n"):
            first = self.scripted(
                stream(event(7), heartbeat(20), ending, then="hang" if ending else "cut")
            )
            second = self.scripted(stream(event(21, lock="ab"), event(22), then="hang"))
            with self.client(first, second).watch("a") as events:
                self.assertEqual([events.next(TEST_TIMEOUT).revision for _ in "12"], [7, 22])
            self.assertEqual(second.received[0].path, "/v1/watch?prefix=a&from_revision=21")

    @with_escalation(0.3, 2, 10)
    def test_watch_leaves_a_stalled_node(self, idle: float) -> None:
        self.set(STREAM_IDLE_SECONDS=idle, HEDGE_DELAY=idle)
        stalled, hung = self.scripted(stream(heartbeat(3), then="hang")), self.scripted()
        good = self.scripted(stream(event(4), then="hang"))
        with self.client(stalled, hung, good).watch("a") as events:
            self.assertEqual(events.next(20 * idle).revision, 4)

    def test_missed_events_are_reported_as_a_gap(self) -> None:
        gap = 'event: gap\ndata: {"oldest_revision": 50}\n\n'
        for script in (
            [stream(heartbeat(1)), problem("revision-gone", 410), stream(event(50), then="hang")],
            [stream(heartbeat(1), gap), stream(event(50), then="hang")],
            # The position is unknown if the stream breaks before its first ID.
            [stream(), stream(event(50), then="hang")],
        ):
            with self.client(self.scripted(*script)).watch("a") as events:
                self.assertEqual([events.next(TEST_TIMEOUT).kind for _ in "12"], ["gap", "granted"])

    def test_observer_reads_the_lock_again_after_a_gap(self) -> None:
        streams = iter([stream(heartbeat(1)), problem("revision-gone", 410), stream(then="hang")])
        reads = iter([held_by("anna", 1), held_by("ben", 2)])
        node = self.node(lambda it: next(streams if "watch" in it.path else reads, HANG))
        with self.client(node).observe("a") as leaders:
            self.assertEqual([leaders.next(TEST_TIMEOUT).owner for _ in "12"], ["anna", "ben"])
        self.assertIn("/v1/watch", node.received[0].path, "the watch precedes the first read")

    def test_observer_reads_the_lock_again_after_a_reconnect(self) -> None:
        # A recreated cluster accepts the old revision, reports no gap, and reuses the token.
        streams = iter([stream(heartbeat(1)), stream(heartbeat(9), then="hang")])
        reads = iter([held_by("anna", 1), held_by("ben", 1)])
        node = self.node(lambda request: next(streams if "watch" in request.path else reads, HANG))
        with self.client(node).observe("a") as leaders:
            self.assertEqual([leaders.next(TEST_TIMEOUT).owner for _ in "12"], ["anna", "ben"])

    def test_watch_reports_an_error_after_its_events_and_then_resumes(self) -> None:
        replies = iter([stream(event(1))])
        node = self.node(lambda _: next(replies, problem("forbidden", 403)))
        with self.client(node).watch("a") as events:
            eventually("the watch was rejected", lambda: events._feed.source._error)
            self.assertEqual(events.next(0).revision, 1)
            self.assertRaisesRegex(Refused, "forbidden", events.next, 0)
            node.handler = lambda _: stream(event(2), then="hang")
            eventually("the watch has resumed", lambda: events._feed.source.items)
            self.assertEqual(events.next(0).revision, 2)

    def test_watch_stops_reading_while_its_buffer_is_full(self) -> None:
        backlog = map(event, range(1, BUFFERED_EVENTS_MAX + 1))
        last = BUFFERED_EVENTS_MAX + 1
        node = self.scripted(stream(*backlog), stream(event(last), then="hang"))
        with self.client(node).watch("a") as events:
            eventually("the watch has stopped", lambda: not events._feed.source.is_reading)
            self.assertEqual(len(node.received), 1)
            revisions = [events.next(TEST_TIMEOUT).revision for _ in range(last)]
        self.assertEqual(revisions, list(range(1, last + 1)))

    def test_watch_raises_if_it_cannot_start(self) -> None:
        self.assertRaises(Unreachable, Client(refusing(self), timeout=0.1).watch, "a")
        client = self.client(self.scripted(problem("forbidden", 403)))
        self.assertRaisesRegex(Refused, "forbidden", client.watch, "a")
        self.assertRaises(ValueError, client.watch)
        self.assertRaises(ValueError, client.watch, "a", prefix="a")
