"""What a client does when nodes hang, die or are not there."""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
import unittest
from itertools import product
from unittest import mock

from mock_node import (
    CUT,
    HANG,
    Heard,
    Node,
    Reply,
    events,
    eventually,
    lease,
    patiently,
    problem,
    refusing,
)
from test_settings import CERTIFICATE, PRIVATE_KEY

from oarlock import (
    AsyncClient,
    Client,
    LockHeld,
    LockLost,
    OarlockError,
    Refused,
    SettingsError,
    UnknownOutcome,
    Unreachable,
    WaitTimeout,
    _attempt,
    _clock,
    _nodes,
    _pem,
)
from oarlock._engine import engine
from oarlock._http import Connection

PLACE = {"lock": "a", "lease_id": "2e" * 16, "position": 1}
HELD = problem("lock-held", 409, lock="a", holders=[{"owner": "b"}], why={"text": "held by b"})
BY_PROXY = Reply(503, "no streams", "text/plain")


def healthy(heard: Heard) -> Reply:
    """Grants every lock at once."""
    if heard.method == "DELETE":
        return Reply(200, {"released": True})
    return Reply(200, lease(heard.ttl_ms))


class WithNodes(unittest.TestCase):
    """Each test has nodes of its own."""

    def tearDown(self) -> None:
        # Renewals of what a test left behind would come in the way of the next one.
        def forget() -> None:
            for nodes in engine()._nodes.values():
                for held in tuple(nodes.keeper._kept):
                    held.release()

        engine().loop.call_soon_threadsafe(forget)

    def node(self, answer=healthy) -> Node:
        node = Node(answer)
        self.addCleanup(node.stop)
        return node

    def set(self, **values: float) -> None:
        for name, value in values.items():
            module = _nodes if hasattr(_nodes, name) else _attempt
            patch = mock.patch.object(module, name, value)
            patch.start()
            self.addCleanup(patch.stop)


class Calls(WithNodes):
    """Single requests."""

    @patiently(0.2, 1, 5)
    def test_a_node_that_hangs_delays_a_call_only_for_a_moment(self, patience: float) -> None:
        self.set(PATIENCE=patience)
        hung, good = self.node(lambda _: HANG), self.node()
        client = Client([hung.endpoint, good.endpoint], timeout=20)
        with client.lock("a") as lock:
            self.assertEqual(lock.token, 7)
        first, second = hung.heard[0].body["request_id"], good.heard[0].body["request_id"]
        self.assertEqual(first, second, "the request is repeated, not made anew")
        self.assertEqual(len(hung.asked("DELETE", "")), 0, "later calls avoid the node")

    def test_a_slow_answer_still_counts_after_the_next_node_was_asked(self) -> None:
        self.set(PATIENCE=0.05)
        asked, is_first = threading.Event(), iter([True])

        def slow(heard: Heard) -> Reply:
            if not next(is_first, False):
                return HANG
            self.assertTrue(asked.wait(20))
            return healthy(heard)

        def silent(_: Heard) -> Reply:
            asked.set()
            return HANG

        client = Client([self.node(slow).endpoint, self.node(silent).endpoint], timeout=20)
        self.assertEqual(client.lock("a").acquire().token, 7)

    @patiently(0.2, 1, 5)
    def test_a_refusal_is_made_final_while_another_node_has_the_request(
        self, patience: float
    ) -> None:
        self.set(PATIENCE=patience)
        for failure in (HANG, CUT):
            replies = iter([HELD, problem("wait-timeout", 409, lock="a")])
            bad = self.node(lambda _, failure=failure: failure)
            good = self.node(lambda _, replies=replies: next(replies))
            with self.assertRaises(LockHeld) as refused:
                Client([bad.endpoint, good.endpoint]).lock("a").acquire()
            self.assertEqual(refused.exception.owners, ["b"], "the first refusal says more")
            first, last = good.heard
            self.assertEqual(last.body, {**first.body, "wait_ms": 1})

    def test_a_grant_to_another_copy_of_a_refused_request_counts(self) -> None:
        replies = iter([HELD])
        torn = self.node(lambda _: CUT)
        good = self.node(lambda heard: next(replies, None) or healthy(heard))
        lock = Client([torn.endpoint, good.endpoint]).lock("a").acquire()
        self.assertEqual(lock.token, 7)

    @patiently(0.5, 2, 10)
    def test_a_refusal_that_cannot_be_made_final_leaves_the_outcome_unknown(
        self, timeout: float
    ) -> None:
        replies = iter([HELD])
        torn = self.node(lambda _: CUT)
        good = self.node(lambda _: next(replies, CUT))
        with self.assertRaisesRegex(UnknownOutcome, "a silent node may still take it"):
            Client([torn.endpoint, good.endpoint], timeout=timeout).lock("a").acquire()

    @patiently(0.5, 2, 8)
    def test_a_refusal_of_one_copy_says_nothing_of_another(self, patience: float) -> None:
        self.set(PATIENCE=patience, SILENCE=patience)
        for failure, wait in product((HANG, CUT), (0, 60)):
            first = iter([HELD] if wait else [])
            bad = self.node(lambda _, first=first, failure=failure: next(first, failure))
            good = self.node(lambda _: problem("no", 429))
            client = Client([bad.endpoint, good.endpoint])
            with self.assertRaisesRegex(UnknownOutcome, r"\(no"):
                client.lock("a", wait=wait).acquire()
            # Its question has no outcome.
            with self.assertRaises(Refused):
                client.inspect("a")

    def test_a_refusal_that_was_to_be_made_final_may_be_of_one_copy(self) -> None:
        replies = iter([HELD, problem("quota-exceeded", 429)])
        torn = self.node(lambda _: CUT)
        good = self.node(lambda _: next(replies))
        with self.assertRaisesRegex(UnknownOutcome, "a silent node may still take it"):
            Client([torn.endpoint, good.endpoint]).lock("a").acquire()

    def test_a_refusal_may_leave_the_outcome_open(self) -> None:
        node = self.node(lambda _: problem("unauthenticated", 401, "unknown"))
        with self.assertRaisesRegex(UnknownOutcome, "unauthenticated"):
            Client(node.endpoint).lock("a").acquire()

    def test_a_refusal_of_a_request_that_was_sent_once_is_final(self) -> None:
        node = self.node(lambda _: HELD)
        with self.assertRaises(LockHeld):
            Client([refusing(self), node.endpoint]).lock("a").acquire()
        self.assertEqual(len(node.heard), 1)

    def test_a_lost_answer_is_asked_for_again_under_the_same_request_id(self) -> None:
        replies = iter([CUT, CUT])
        node = self.node(lambda heard: next(replies, None) or healthy(heard))
        Client([refusing(self), node.endpoint]).lock("a").acquire()
        ids = {heard.body["request_id"] for heard in node.asked("POST", "/locks/")}
        self.assertEqual((len(node.asked("POST", "/locks/")), len(ids)), (3, 1))

    @patiently(0.3, 2, 10)
    def test_without_an_answer_the_error_says_whether_it_may_have_happened(
        self, timeout: float
    ) -> None:
        with self.assertRaises(Unreachable):
            Client(refusing(self), timeout=timeout).lock("a").acquire()
        hung = self.node(lambda _: HANG).endpoint
        with self.assertRaises(UnknownOutcome):
            Client(hung, timeout=timeout).lock("a").acquire()
        with self.assertRaises(Unreachable):
            Client(hung, timeout=timeout).inspect("a")
        lame = self.node(lambda _: problem("no-leader", 503)).endpoint
        with self.assertRaises(Unreachable):
            Client(lame, timeout=timeout).lock("a").acquire()

    @patiently(1, 4, 15)
    def test_no_change_is_sent_so_late_that_a_refusal_becomes_an_unknown_outcome(
        self, timeout: float
    ) -> None:
        self.set(LAST_TRY=timeout, PATIENCE=timeout)

        def refuses_late(_: Heard) -> Reply:
            node.answer = lambda _: HANG
            time.sleep(timeout * 0.6)
            return problem("no-leader", 503)

        for change in (
            lambda client: client.lock("a").acquire(),
            lambda client: client.lock("a", wait=0.001).acquire(),
            lambda client: client.holder("b").release(),
        ):
            node = self.node(refuses_late)
            with self.assertRaises(Unreachable):
                change(Client(node.endpoint, timeout=timeout))
            self.assertEqual(len(node.heard), 1)

    def test_a_call_that_is_shorter_than_a_last_try_still_moves_on(self) -> None:
        self.set(LAST_TRY=600)
        client = Client([refusing(self), self.node().endpoint], timeout=60)
        self.assertEqual(client.lock("a").acquire().token, 7)

    @patiently(0.5, 2, 10)
    def test_a_request_that_must_not_be_repeated_is_sent_once(self, timeout: float) -> None:
        cut, other = self.node(lambda _: CUT), self.node()
        with self.assertRaises(UnknownOutcome):
            Client([cut.endpoint, other.endpoint]).force_release("a", reason="test", all=True)
        self.assertEqual((len(cut.heard), len(other.heard)), (1, 0))
        self.set(PATIENCE=0.05)
        hung = self.node(lambda _: HANG)
        client = Client([hung.endpoint, other.endpoint], timeout=timeout)
        with self.assertRaises(UnknownOutcome):
            client.force_release("a", reason="test", all=True)
        self.assertEqual((len(hung.heard), len(other.heard)), (1, 0))

    def test_a_page_from_something_else_is_named_at_once(self) -> None:
        page = Reply(200, "<html>Please log in</html>", "text/html")
        portal = self.node(lambda _: page)
        with self.assertRaisesRegex(Unreachable, "no node of oarlock.*Please log in"):
            Client(portal.endpoint, timeout=60).inspect("a")
        other = Reply(200, {"status": "ok"})
        with self.assertRaisesRegex(Unreachable, "node of oarlock"):
            Client(self.node(lambda _: other).endpoint, timeout=60).lock("a").acquire()
        # One good node is enough.
        Client([portal.endpoint, self.node().endpoint]).lock("a").acquire()

    @patiently(0.5, 2, 10)
    def test_tls_where_there_is_none_and_none_where_there_is_are_explained(
        self, timeout: float
    ) -> None:
        class Alert(Node):
            def _written(self, _: Reply) -> bytes:
                return b"\x15\x03\x03\x00\x02\x02\x46"

        secured = Alert(lambda _: Reply(then="cut"))
        self.addCleanup(secured.stop)
        with self.assertRaisesRegex(Unreachable, "speaks TLS.*OARLOCK_CA"):
            Client(secured.endpoint).lock("a").acquire()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with mock.patch("oarlock._settings._tls", return_value=context):
            client = Client(self.node().endpoint, ca=__file__, timeout=timeout)
        with self.assertRaisesRegex(Unreachable, "does the node have a certificate"):
            client.lock("a").acquire()

    def test_a_certificate_that_no_node_accepts_ends_the_call_at_once(self) -> None:
        alert = "[SSL: SSLV3_ALERT_CERTIFICATE_REVOKED] sslv3 alert certificate revoked"
        nodes = [self.node(), self.node()]
        receive = "oarlock._http.Connection.receive"
        client = Client([node.endpoint for node in nodes], timeout=60)
        with mock.patch(receive, side_effect=ssl.SSLError(1, alert)) as asked:
            with self.assertRaisesRegex(Refused, "certificate was revoked") as refused:
                client.lock("a").acquire()
            self.assertEqual(refused.exception.type, "certificate-refused")
        self.assertEqual(asked.call_count, len(nodes))

    def test_an_alert_is_seen_although_the_connection_broke_while_it_was_written_to(self) -> None:
        async def send() -> None:
            reader = asyncio.StreamReader()
            reader.set_exception(ssl.SSLError(1, "alert certificate expired"))
            writer = mock.Mock(drain=mock.AsyncMock(side_effect=ConnectionResetError))
            await Connection(reader, writer).send("GET", "/", {}, b"")

        with self.assertRaisesRegex(ssl.SSLError, "certificate expired"):
            asyncio.run(send())

    @patiently(0.2, 1, 5)
    def test_a_refused_certificate_ends_no_call_that_another_node_has(
        self, patience: float
    ) -> None:
        self.set(PATIENCE=patience)
        replies = iter([HANG])
        slow = self.node(lambda heard: next(replies, None) or healthy(heard))
        strict = self.node(lambda _: CUT)
        client = Client([slow.endpoint, strict.endpoint], timeout=20)
        with mock.patch.object(_attempt, "refused_certificate", return_value="it was revoked"):
            self.assertEqual(client.lock("a").acquire().token, 7)

    def test_a_proxy_that_reaches_no_node_yet_is_asked_again(self) -> None:
        replies = iter([Reply(502, "<html>Bad Gateway</html>", "text/html")] * 2)
        node = self.node(lambda heard: next(replies, None) or healthy(heard))
        Client(node.endpoint).lock("a").acquire()

    @patiently(0.3, 2, 10)
    def test_a_proxy_that_fails_may_have_passed_the_request_on(self, timeout: float) -> None:
        for status in (500, 501, 502, 504, 520):
            proxy = self.node(lambda _, status=status: Reply(status, "<html>", "text/html"))
            with self.assertRaises(UnknownOutcome, msg=status):
                Client(proxy.endpoint, timeout=timeout).lock("a").acquire()
        unsure = self.node(lambda _: problem("internal", 500, "unknown"))
        with self.assertRaises(UnknownOutcome):
            Client(unsure.endpoint, timeout=timeout).lock("a").acquire()

    @patiently(0.3, 2, 10)
    def test_an_answer_that_ends_in_its_head_was_lost(self, timeout: float) -> None:
        class Torn(Node):
            def _written(self, _: Reply) -> bytes:
                return b"HTTP/1.1 200 OK\r\nContent-"

        torn = Torn(lambda _: Reply(then="cut"))
        self.addCleanup(torn.stop)
        with self.assertRaises(UnknownOutcome):
            Client(torn.endpoint, timeout=timeout).lock("a").acquire()

    @patiently(0.2, 1, 5)
    def test_a_page_from_something_else_does_not_answer_for_a_node_that_hangs(
        self, patience: float
    ) -> None:
        self.set(PATIENCE=patience)
        hung = self.node(lambda _: HANG)
        portal = self.node(lambda _: Reply(200, "<html>Please log in</html>", "text/html"))
        with self.assertRaises(UnknownOutcome):
            Client([hung.endpoint, portal.endpoint], timeout=5 * patience).lock("a").acquire()

    def test_a_refusal_is_final_and_has_the_fields_of_the_problem(self) -> None:
        node = self.node(lambda _: HELD)
        with self.assertRaisesRegex(LockHeld, "held by b; pass wait=") as caught:
            Client(node.endpoint).lock("a").acquire()
        self.assertEqual((caught.exception.owners, caught.exception.type), (["b"], "lock-held"))
        node.answer = lambda _: problem("forbidden", 403)
        with self.assertRaises(Refused) as refused:
            Client(node.endpoint).lock("a", wait=9).acquire()
        self.assertNotIsInstance(refused.exception, LockHeld)

    def test_connections_are_used_again_also_by_other_clients(self) -> None:
        node = self.node()
        for _ in range(5):
            with Client(node.endpoint).lock("a"):
                pass
        self.assertEqual((len(node.heard), node.connections), (10, 1))

    def test_a_connection_that_the_node_closed_meanwhile_costs_no_error(self) -> None:
        node = self.node(lambda heard: Reply(**{**vars(healthy(heard)), "then": "cut"}))
        client = Client(node.endpoint, timeout=20)
        for _ in range(5):
            client.lock("a").acquire()

    def test_a_token_does_not_go_in_clear_to_another_machine(self) -> None:
        node = self.node()
        client = Client(node.endpoint, token="secret")
        # By its address it is seen to be elsewhere at once; by a name, once it is connected.
        for seen, connections in (([False], 0), ([None, False], 1)):
            with mock.patch("oarlock._http.is_loopback", mock.Mock(side_effect=seen)):
                with self.assertRaisesRegex(SettingsError, "OARLOCK_CA.*OARLOCK_INSECURE"):
                    client.inspect("a")
            eventually("it is connected", lambda count=connections: node.connections == count)
        self.assertEqual(node.heard, [])
        with mock.patch("oarlock._http.is_loopback", lambda _: False):
            Client(node.endpoint, token="secret", insecure=True).lock("a").acquire()
        self.assertEqual(node.heard[0].headers["authorization"], "Bearer secret")


class SecureNode(Node):
    """A node with a certificate for `nodes.test`. The first one hangs before it shows it."""

    def _serve(self, connection: socket.socket) -> None:
        if self.endpoint.startswith("127.0.7.1:"):
            return
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        _pem.load_chain(context, CERTIFICATE, PRIVATE_KEY)
        with contextlib.suppress(OSError):
            super()._serve(context.wrap_socket(connection, server_side=True))


@unittest.skipUnless(sys.platform == "linux", "this system has one loopback address")
class Names(WithNodes):
    """A name that stands for several nodes."""

    def named(self, *answers, kind: type[Node] = Node) -> tuple[str, list[Node]]:
        """Returns an endpoint, and the nodes that its name leads to."""
        nodes: list[Node] = []
        for number, answer in enumerate(answers, 1):
            nodes.append(kind(answer, f"127.0.7.{number}", nodes[0].port if nodes else 0))
            self.addCleanup(nodes[-1].stop)
        stream = (socket.AF_INET, socket.SOCK_STREAM, 6, "")
        found = [(*stream, tuple(node.endpoint.split(":"))) for node in nodes]
        found = [(*stream, (host, int(port))) for *_, (host, port) in found]

        def look_up(_: object, port: int, *__: object) -> list[tuple[object, ...]]:
            # Clients of earlier tests still renew their locks.
            if int(port) != nodes[0].port:
                raise socket.gaierror
            return found

        patch = mock.patch.object(socket, "getaddrinfo", look_up)
        patch.start()
        self.addCleanup(patch.stop)
        return f"nodes.test:{nodes[0].port}", nodes

    @staticmethod
    def asked(nodes: list[Node]) -> list[int]:
        """How many requests for locks each node heard."""
        return [len(node.asked("POST", "/locks/")) for node in nodes]

    @patiently(0.5, 2, 6)
    def test_a_silent_try_is_followed_by_one_at_the_next_address(self, patience: float) -> None:
        self.set(PATIENCE=patience)
        endpoint, nodes = self.named(lambda _: HANG, lambda _: HANG, healthy)
        client = Client(endpoint, timeout=20)
        client.lock("a").acquire()
        self.assertEqual(self.asked(nodes), [1, 1, 1])
        client.lock("a").acquire()
        self.assertEqual(self.asked(nodes), [1, 1, 2], "later calls know it")

    def test_a_refusal_to_serve_is_followed_by_a_try_at_the_next_address(self) -> None:
        endpoint, nodes = self.named(lambda _: problem("no-leader", 503), healthy)
        Client(endpoint, timeout=20).lock("a").acquire()
        self.assertEqual(self.asked(nodes), [1, 1])

    @patiently(0.5, 2, 6)
    def test_the_next_address_has_to_show_a_certificate_for_the_name(self, patience: float) -> None:
        self.set(PATIENCE=patience)
        endpoint, nodes = self.named(healthy, healthy, kind=SecureNode)
        Client(endpoint, ca=CERTIFICATE, timeout=20).lock("a").acquire()
        self.assertEqual(self.asked(nodes), [0, 1])
        other = endpoint.replace("nodes.test", "others.test")
        with self.assertRaisesRegex(Unreachable, "certificate is not good"):
            Client(other, ca=CERTIFICATE, timeout=6 * patience).lock("a").acquire()

    @patiently(1.5, 6, 24)
    def test_a_lock_is_kept_while_the_node_of_its_connections_hangs(self, ttl: float) -> None:
        endpoint, (first, second) = self.named(healthy, healthy)
        client = Client(endpoint)
        # Several connections are idle.
        others = [client.lock("b") for _ in range(8)]
        for work in [threading.Thread(target=lock.acquire) for lock in others]:
            work.start()
            self.addCleanup(work.join)
        with client.lock("a", ttl=ttl) as lock:
            first.answer = lambda _: HANG
            eventually("renewals there", lambda: len(second.asked("POST", "renew")) >= 4, lock)
            lock.raise_if_lost()

    @patiently(0.3, 2, 10)
    def test_a_wait_goes_on_at_the_next_address(self, silence: float) -> None:
        self.set(SILENCE=silence)
        replies = iter([HELD])
        endpoint, (_, second) = self.named(
            lambda _: next(replies, HANG), lambda _: events(("granted", lease()))
        )
        Client(endpoint).lock("a", wait=60).acquire()
        self.assertEqual(self.asked([second]), [1])


class Holding(WithNodes):
    """Renewals and losses."""

    @patiently(1.5, 6, 24)
    def test_renewals_go_round_a_node_that_hangs(self, ttl: float) -> None:
        first, second = self.node(), self.node()
        client = Client([first.endpoint, second.endpoint])
        with client.lock("a", ttl=ttl) as lock:
            first.answer = lambda _: HANG
            eventually("renewals elsewhere", lambda: len(second.asked("POST", "renew")) >= 4, lock)
            self.assertFalse(lock.lost)
            lock.raise_if_lost()

    @patiently(2, 8, 24)
    def test_a_lock_is_lost_before_its_lease_can_end(self, ttl: float) -> None:
        node, called = self.node(), threading.Event()
        lock = Client(node.endpoint).lock("a", ttl=ttl, on_lost=called.set)
        began = time.monotonic()
        with self.assertRaisesRegex(LockLost, "no renewal was acknowledged"):
            with lock:
                node.answer = lambda _: HANG
                self.assertFalse(lock.lost)
                self.assertTrue(lock.lost.wait(30))
                lost_after = time.monotonic() - began
                self.assertTrue(called.wait(30))
                self.assertEqual(lock.remaining(), 0)
                with self.assertRaises(LockLost):
                    lock.raise_if_lost()
        # A third of the TTL is left to stop.
        self.assertGreater(lost_after, 0.6 * ttl)

    def test_the_shortest_ttl_can_be_kept(self) -> None:
        node = self.node()
        client = Client(node.endpoint)
        ends = time.monotonic() + 120
        while time.monotonic() < ends:
            # A machine may stand still for longer than such a lock lives, but not always.
            with contextlib.suppress(OarlockError), client.lock("a", ttl=0.1) as lock:
                count = len(node.heard)
                eventually("renewals", lambda count=count: len(node.heard) > count + 5, lock)
                lock.raise_if_lost()
                return
        self.fail("it was lost each time")

    def test_trust_is_counted_from_the_moment_of_sending(self) -> None:
        def slow(heard: Heard) -> Reply:
            time.sleep(0.3)
            return healthy(heard)

        node = self.node(slow)
        lock = Client(node.endpoint).lock("a", ttl=600).acquire()
        now = time.monotonic()
        # Two thirds of 600 s less 1 % and 50 ms, however long the answer took.
        self.assertLessEqual(now + lock.remaining(), node.heard[0].at + 593.95 * 2 / 3 + 0.001)

    def test_a_clock_that_jumps_over_a_suspension_ends_trust_at_once(self) -> None:
        node = self.node()
        lock = Client(node.endpoint).lock("a", ttl=30).acquire()
        resumed_at = _clock.now() + 60
        with mock.patch("oarlock._clock.now", lambda: resumed_at):
            self.assertTrue(lock.lost)
        self.assertTrue(lock.lost, "a loss is final")
        with self.assertRaises(LockLost):
            lock.release()

    @patiently(1, 5, 25)
    def test_a_lock_that_is_taken_away_is_lost_with_the_reason(self, ttl: float) -> None:
        node = self.node()
        with self.assertRaisesRegex(LockLost, "by force"):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                node.answer = lambda _: problem("lease-gone", 410, how="forced")
                self.assertTrue(lock.lost.wait(30))

    def test_a_loss_that_only_the_release_learns_of_is_reported(self) -> None:
        node = self.node()
        with self.assertRaises(LockLost):
            with Client(node.endpoint).lock("a"):
                node.answer = lambda _: problem("lease-gone", 410, how="forced")

    @patiently(1, 5, 25)
    def test_the_error_of_the_body_wins_over_a_loss(self, ttl: float) -> None:
        node = self.node()
        with self.assertRaises(ZeroDivisionError):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                node.answer = lambda _: problem("lease-gone", 410, how="forced")
                self.assertTrue(lock.lost.wait(30))
                raise ZeroDivisionError

    @patiently(3, 12, 30)
    def test_a_refusal_that_may_pass_costs_no_lock(self, ttl: float) -> None:
        node = self.node()
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            node.answer = lambda _: problem("quota-exceeded", 429)
            eventually("a renewal is refused", lambda: node.asked("POST", "renew"), lock)
            node.answer = healthy
            count = len(node.heard)
            eventually("it is renewed", lambda: len(node.heard) > count + 1, lock)
            self.assertFalse(lock.lost)

    def test_a_renewal_that_one_node_refuses_while_another_hangs_is_repeated(self) -> None:
        replies = iter([problem("quota-exceeded", 429)])
        late = Reply(200, lease(ttl_ms=1))
        hung = self.node(lambda heard: HANG if "renew" in heard.path else late)
        busy = self.node(lambda heard: next(replies, None) or healthy(heard))
        client = Client([hung.endpoint, busy.endpoint])
        # The grant is heard of so late that it counts after a renewal alone.
        client.lock("a", ttl=6).acquire().raise_if_lost()

    def test_who_waits_for_a_loss_hears_of_the_release(self) -> None:
        lock = Client(self.node().endpoint).lock("a").acquire()
        heard: list[bool] = []
        waiter = threading.Thread(target=lambda: heard.append(lock.lost.wait()))
        waiter.start()
        lock.release()
        waiter.join(30)
        self.assertEqual(heard, [False])

    @unittest.skipUnless(hasattr(signal, "setitimer"), "this system has no interval timer")
    def test_a_signal_handler_may_look_at_the_lock_and_release_it(self) -> None:
        program = (
            "import signal, sys; from oarlock import Client\n"
            "lock, left = Client(sys.argv[1]).lock('a').acquire(), 300\n"
            "def handle(*_):\n"
            "    global left\n"
            "    left -= 1\n"
            "    bool(lock.lost), lock.remaining()\n"
            "    if left == 0:\n"
            "        lock.release()\n"
            "        sys.exit(7)\n"
            "    signal.setitimer(signal.ITIMER_REAL, 0.0005)\n"
            "signal.signal(signal.SIGALRM, handle)\n"
            "signal.setitimer(signal.ITIMER_REAL, 0.0005)\n"
            "while True:\n"
            "    lock.raise_if_lost()\n"
        )
        command = [sys.executable, "-c", program, self.node().endpoint]
        self.assertEqual(subprocess.run(command, timeout=60).returncode, 7)

    @patiently(0.3, 2, 10)
    def test_a_release_without_an_answer_is_no_error(self, timeout: float) -> None:
        node = self.node()
        with Client(node.endpoint, timeout=timeout).lock("a"):
            node.answer = lambda _: HANG


class Waiting(WithNodes):
    """The queue."""

    def queue(self, stream) -> Node:
        """A node whose lock is held; `stream` answers those who wait."""

        def answer(heard: Heard) -> Reply:
            if heard.headers.get("accept") == "text/event-stream":
                return stream(heard)
            return HELD if heard.path == "/v1/locks/a" else healthy(heard)

        return self.node(answer)

    @patiently(0.3, 2, 10)
    def test_a_wait_moves_on_under_the_same_request_id(self, silence: float) -> None:
        self.set(SILENCE=silence)
        dies = self.queue(lambda _: events(("queued", {**PLACE, "position": 2})))
        hangs = self.queue(lambda _: events(then="hang"))
        silent = self.queue(lambda _: HANG)
        stops = self.queue(
            lambda _: events(("refused", vars(problem("shutting-down", 503))["body"]))
        )
        grants = self.queue(lambda _: events(("granted", lease())))
        nodes, places = [dies, hangs, silent, stops, grants], []
        client = Client([node.endpoint for node in nodes])
        with client.lock("a", wait=60, on_wait=places.append) as lock:
            self.assertEqual(lock.token, 7)
        self.assertEqual([place.position for place in places], [2])
        waits = [it for node in nodes for it in node.heard if "wait_ms" in it.body]
        self.assertEqual(len(waits), 5)
        self.assertEqual(len({wait.body["request_id"] for wait in waits}), 1)

    @patiently(0.3, 2, 10)
    def test_a_node_that_has_no_room_for_a_stream_is_asked_for_the_answer_alone(
        self, silence: float
    ) -> None:
        self.set(SILENCE=silence)
        replies = iter([HANG])

        def answer(heard: Heard) -> Reply:
            if "wait_ms" not in heard.body:
                return HELD if heard.path == "/v1/locks/a" else healthy(heard)
            if heard.headers.get("accept") == "text/event-stream":
                return problem("quota-exceeded", 429)
            return next(replies, None) or healthy(heard)

        node = self.node(answer)
        with Client(node.endpoint).lock("a", wait=60) as lock:
            self.assertEqual(lock.token, 7)
        waits = [heard.body for heard in node.heard if "wait_ms" in heard.body]
        self.assertEqual((len(waits), len({wait["request_id"] for wait in waits})), (4, 1))
        node.answer = lambda _: problem("quota-exceeded", 429)
        with self.assertRaises(Refused):
            Client(node.endpoint).lock("a", wait=60).acquire()

    def refuses_a_stream(self, refusal: Reply, later: Reply) -> Node:
        """A node that refuses the first stream, and has one answer to all later waits."""
        replies = iter([refusal])

        def answer(heard: Heard) -> Reply:
            if "wait_ms" in heard.body:
                return next(replies, later)
            return HELD if heard.path == "/v1/locks/a" else healthy(heard)

        return self.node(answer)

    def test_a_refused_stream_may_leave_the_outcome_open(self) -> None:
        for refusal, error in (
            (problem("timeout", 503, "unknown"), UnknownOutcome),
            (problem("quota-exceeded", 429, "unknown"), UnknownOutcome),
            (BY_PROXY, UnknownOutcome),
            (problem("no-leader", 503), Refused),
        ):
            node = self.refuses_a_stream(refusal, problem("quota-exceeded", 429))
            with self.subTest(refusal), self.assertRaises(error):
                Client(node.endpoint).lock("a", wait=60).acquire()

    @patiently(0.5, 4, 15)
    def test_the_doubt_of_a_refused_stream_lasts_until_the_deadline(self, timeout: float) -> None:
        node = self.refuses_a_stream(BY_PROXY, problem("no-leader", 503))
        with self.assertRaises(UnknownOutcome):
            Client(node.endpoint, timeout=timeout).lock("a", wait=0.001).acquire()

    def test_a_grant_or_a_final_refusal_ends_the_doubt_of_a_refused_stream(self) -> None:
        node = self.refuses_a_stream(BY_PROXY, Reply(200, lease()))
        self.assertEqual(Client(node.endpoint).lock("a", wait=60).acquire().token, 7)
        last = node.asked("POST", "/locks/")[-1]
        self.assertNotEqual(last.headers.get("accept"), "text/event-stream")
        node = self.refuses_a_stream(BY_PROXY, problem("wait-timeout", 409, lock="a"))
        with self.assertRaises(WaitTimeout):
            Client(node.endpoint).lock("a", wait=60).acquire()

    def test_a_place_that_was_lost_is_taken_anew(self) -> None:
        gone = vars(problem("lease-gone", 410, how="abandoned"))["body"]
        replies = iter([events(("refused", gone))])
        node = self.queue(lambda _: next(replies, None) or events(("granted", lease())))
        with Client(node.endpoint).lock("a", wait=60):
            pass
        waits = [it for it in node.heard if "wait_ms" in it.body]
        self.assertEqual(len({wait.body["request_id"] for wait in waits}), 2)

    def test_a_wait_without_an_end_is_asked_for_again_after_an_hour(self) -> None:
        over = vars(problem("wait-timeout", 409, lock="a"))["body"]
        for wait in (math.inf, 9_000):
            replies = iter([events(("refused", over))] * 2)
            node = self.queue(
                lambda _, all=replies: next(all, None) or events(("granted", lease()))
            )
            self.assertEqual(Client(node.endpoint).lock("a", wait=wait).acquire().token, 7)
            waits = [it.body for it in node.heard if "wait_ms" in it.body]
            self.assertEqual([it["wait_ms"] for it in waits], [3_600_000] * 3)
            self.assertEqual(len({it["request_id"] for it in waits}), 3)

    def test_a_place_that_was_given_up_ends_the_wait(self) -> None:
        gone = vars(problem("lease-gone", 410, how="released"))["body"]
        node = self.queue(lambda _: events(("refused", gone)))
        with self.assertRaises(Refused) as refused:
            Client(node.endpoint).lock("a", wait=60).acquire()
        self.assertEqual(refused.exception.type, "lease-gone")
        self.assertNotIsInstance(refused.exception, LockHeld)
        self.assertEqual(len([it for it in node.heard if "wait_ms" in it.body]), 1)

    def test_a_grant_that_is_heard_of_late_is_renewed_before_it_is_used(self) -> None:
        node = self.queue(lambda _: events(("granted", lease(ttl_ms=1))))
        with Client(node.endpoint).lock("a", ttl=600, wait=60) as lock:
            self.assertGreater(lock.remaining(), 350)
            self.assertFalse(lock.lost)

    def test_a_wait_that_ran_out_says_so_and_leaves_nothing_behind(self) -> None:
        over = vars(problem("wait-timeout", 409, lock="a", why={"text": "held by b"}))["body"]
        node = self.queue(lambda _: events(("refused", over)))
        with self.assertRaisesRegex(WaitTimeout, "held by b"):
            Client(node.endpoint).lock("a", wait=1).acquire()
        self.assertEqual(node.asked("DELETE", ""), [])

    def test_a_cancelled_wait_leaves_the_queue(self) -> None:
        node = self.queue(lambda _: events(("queued", PLACE), then="hang"))

        async def wait() -> None:
            queued = asyncio.Event()
            lock = AsyncClient(node.endpoint).lock("a", wait=60, on_wait=lambda _: queued.set())
            task = asyncio.ensure_future(lock.acquire())
            await queued.wait()
            task.cancel()
            with self.assertRaises(asyncio.CancelledError):
                await task

        asyncio.run(wait())
        self.assertEqual(len(node.asked("DELETE", PLACE["lease_id"])), 1)

    def test_an_acquire_that_is_cancelled_while_it_is_granted_gives_the_lock_back(self) -> None:
        asked, answers = threading.Event(), threading.Event()

        def slow(heard: Heard) -> Reply:
            if heard.method == "POST":
                asked.set()
                self.assertTrue(answers.wait(30))
            return healthy(heard)

        node = self.node(slow)

        async def cancel() -> None:
            task = asyncio.ensure_future(AsyncClient(node.endpoint).lock("a").acquire())
            await asyncio.get_running_loop().run_in_executor(None, asked.wait, 30)
            task.cancel()
            asyncio.get_running_loop().call_later(0.1, answers.set)
            with self.assertRaises(asyncio.CancelledError):
                await task

        asyncio.run(cancel())
        self.assertEqual(len(node.asked("DELETE", "/v1/leases/")), 1)

    def test_an_error_in_a_callback_ends_the_wait(self) -> None:
        node = self.queue(lambda _: events(("queued", PLACE), then="hang"))

        def fail(_: object) -> None:
            raise ZeroDivisionError

        with self.assertRaises(ZeroDivisionError):
            Client(node.endpoint).lock("a", wait=60, on_wait=fail).acquire()
        self.assertEqual(len(node.asked("DELETE", PLACE["lease_id"])), 1)


if __name__ == "__main__":
    unittest.main()
