"""The behaviour of the client when nodes hang, crash or are unreachable."""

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
from unittest import mock

from mock_node import (
    CUT,
    HANG,
    TEST_TIMEOUT,
    Node,
    ReceivedRequest,
    Reply,
    events,
    eventually,
    lease,
    problem,
    refusing,
    with_escalation,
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
    _attempt,
    _clock,
    _hedge,
    _nodes,
    _pem,
    _resolver,
)
from oarlock._engine import Work, engine
from oarlock._http import Connection

PLACE = {"lock": "a", "lease_id": "2e" * 16, "position": 1}
HELD = problem("lock-held", 409, lock="a", holders=[{"owner": "b"}], why={"text": "held by b"})


def healthy(request: ReceivedRequest) -> Reply:
    """Grants every lock immediately."""
    if request.method == "DELETE":
        return Reply(200, {"released": True})
    return Reply(200, lease(request.ttl_ms))


class WithNodes(unittest.TestCase):
    """Provides mock nodes that are private to each test."""

    #: Scripted responses and counts of connections are simpler without an upgrade among them.
    requests_before_upgrade = math.inf

    def run(self, result=None):
        with mock.patch.object(_nodes, "REQUESTS_BEFORE_UPGRADE", self.requests_before_upgrade):
            return super().run(result)

    def tearDown(self) -> None:
        # Stop renewing the locks that the test left behind, or they would disturb the next test.
        def forget() -> None:
            for nodes in engine()._nodes.values():
                for held in tuple(nodes.scheduler._grants):
                    held.release()
                nodes.undelivered.close()

        engine().loop.call_soon_threadsafe(forget)

    def node(self, handler=healthy) -> Node:
        async def disconnect() -> None:
            engine().disconnect(node.endpoint)

        node = Node(handler)
        self.addCleanup(node.stop)
        # A later test may get the same port, and must not inherit what clients know about it.
        self.addCleanup(lambda: Work(engine(), disconnect).begin().ended.wait(TEST_TIMEOUT))
        return node

    def set(self, **values: float) -> None:
        for name, value in values.items():
            module = next(it for it in (_hedge, _nodes, _attempt) if hasattr(it, name))
            patch = mock.patch.object(module, name, value)
            patch.start()
            self.addCleanup(patch.stop)


class Calls(WithNodes):
    """Retries, hedging and error reporting for single requests."""

    def test_hedging_delay_stays_bounded_during_long_outage(self) -> None:
        hedge_delay = _hedge.HEDGE_DELAY
        for _ in range(10_000):
            hedge_delay = _hedge.longer(hedge_delay)
        self.assertLess(hedge_delay + _hedge.BACKOFF_MAX, 10)

    @with_escalation(1, 4, 15)
    def test_write_is_not_retried_just_before_the_deadline(self, timeout: float) -> None:
        self.set(LAST_ATTEMPT_SECONDS=timeout, HEDGE_DELAY=timeout)

        def rejects_late(_: ReceivedRequest) -> Reply:
            node.handler = lambda _: HANG
            time.sleep(timeout * 0.6)
            return problem("no-leader", 503)

        for change in (
            lambda client: client.lock("a").acquire(),
            lambda client: client.lock("a", wait=0.001).acquire(),
            lambda client: client.holder("b").release(),
        ):
            node = self.node(rejects_late)
            with self.assertRaises(Unreachable):
                change(Client(node.endpoint, timeout=timeout))
            self.assertEqual(len(node.received), 1)

    def test_short_timeout_still_allows_a_failover(self) -> None:
        self.set(LAST_ATTEMPT_SECONDS=600)
        client = Client([refusing(self), self.node().endpoint], timeout=60)
        self.assertEqual(client.lock("a").acquire().token, 7)

    def test_foreign_server_is_reported_immediately(self) -> None:
        page = Reply(200, "<html>Please log in</html>", "text/html")
        portal = self.node(lambda _: page)
        with self.assertRaisesRegex(Unreachable, "not an oarlock node.*Please log in"):
            Client(portal.endpoint, timeout=60).inspect("a")
        other = Reply(200, {"status": "ok"})
        with self.assertRaisesRegex(Unreachable, "not an oarlock node"):
            Client(self.node(lambda _: other).endpoint, timeout=60).lock("a").acquire()
        # One healthy node is enough.
        Client([portal.endpoint, self.node().endpoint]).lock("a").acquire()

    @with_escalation(0.5, 2, 10)
    def test_tls_mismatch_is_explained(self, timeout: float) -> None:
        class Alert(Node):
            def _written(self, _: Reply) -> bytes:
                return b"\x15\x03\x03\x00\x02\x02\x46"

        secured = Alert(lambda _: Reply(then="cut"))
        self.addCleanup(secured.stop)
        with self.assertRaisesRegex(Unreachable, "requires TLS.*OARLOCK_CA"):
            Client(secured.endpoint).lock("a").acquire()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with mock.patch("oarlock._settings._tls", return_value=context):
            client = Client(self.node().endpoint, ca=CERTIFICATE, timeout=timeout)
        with self.assertRaisesRegex(Unreachable, "check that the node has TLS"):
            client.lock("a").acquire()

    def test_certificate_rejected_by_all_nodes_fails_immediately(self) -> None:
        alert = ssl.SSLError(1, "sslv3 alert certificate revoked")
        alert.reason = "SSLV3_ALERT_CERTIFICATE_REVOKED"
        nodes = [self.node(), self.node()]
        receive = "oarlock._http.Connection.receive"
        client = Client([node.endpoint for node in nodes], timeout=60)
        with mock.patch(receive, side_effect=alert) as receiver:
            with self.assertRaisesRegex(Refused, "certificate was revoked") as rejected:
                client.lock("a").acquire()
            self.assertEqual(rejected.exception.type, "certificate-refused")
        self.assertEqual(receiver.call_count, len(nodes))

    def test_tls_alert_is_reported_after_a_write_error(self) -> None:
        async def send() -> None:
            reader = asyncio.StreamReader()
            reader.set_exception(ssl.SSLError(1, "alert certificate expired"))
            writer = mock.Mock(drain=mock.AsyncMock(side_effect=ConnectionResetError))
            await Connection(reader, writer).send("GET", "/", {}, b"")

        with self.assertRaisesRegex(ssl.SSLError, "certificate expired"):
            asyncio.run(send())

    @with_escalation(0.2, 1, 5)
    def test_certificate_rejected_by_one_node_is_retried(self, hedge_delay: float) -> None:
        self.set(HEDGE_DELAY=hedge_delay)
        replies = iter([HANG])
        slow = self.node(lambda request: next(replies, None) or healthy(request))
        strict = self.node(lambda _: CUT)
        client = Client([slow.endpoint, strict.endpoint], timeout=20)
        with mock.patch.object(_attempt, "certificate_advice", return_value="it was revoked"):
            self.assertEqual(client.lock("a").acquire().token, 7)

    @with_escalation(0.3, 2, 10)
    def test_truncated_headers_are_an_unknown_outcome(self, timeout: float) -> None:
        class Torn(Node):
            def _written(self, _: Reply) -> bytes:
                return b"HTTP/1.1 200 OK\r\nContent-"

        broken = Torn(lambda _: Reply(then="cut"))
        self.addCleanup(broken.stop)
        with self.assertRaises(UnknownOutcome):
            Client(broken.endpoint, timeout=timeout).lock("a").acquire()

    @with_escalation(0.2, 1, 5)
    def test_foreign_server_does_not_resolve_an_ambiguous_attempt(self, hedge_delay: float) -> None:
        self.set(HEDGE_DELAY=hedge_delay)
        hung = self.node(lambda _: HANG)
        portal = self.node(lambda _: Reply(200, "<html>Please log in</html>", "text/html"))
        with self.assertRaises(UnknownOutcome):
            Client([hung.endpoint, portal.endpoint], timeout=5 * hedge_delay).lock("a").acquire()

    def test_rejection_exposes_the_problem_fields(self) -> None:
        node = self.node(lambda _: HELD)
        with self.assertRaisesRegex(LockHeld, "held by b; pass wait=") as caught:
            Client(node.endpoint).lock("a").acquire()
        self.assertEqual((caught.exception.owners, caught.exception.type), (["b"], "lock-held"))
        node.handler = lambda _: problem("forbidden", 403)
        with self.assertRaises(Refused) as rejected:
            Client(node.endpoint).lock("a", wait=9).acquire()
        self.assertNotIsInstance(rejected.exception, LockHeld)

    def test_connections_are_reused_across_clients(self) -> None:
        node = self.node()
        for _ in range(5):
            with Client(node.endpoint).lock("a"):
                pass
        self.assertEqual((len(node.received), node.connections), (10, 1))

    def test_closed_idle_connection_causes_no_error(self) -> None:
        node = self.node(lambda request: Reply(**{**vars(healthy(request)), "then": "cut"}))
        client = Client(node.endpoint, timeout=20)
        for _ in range(5):
            client.lock("a").acquire()

    def test_token_is_not_sent_in_plaintext_to_a_remote_host(self) -> None:
        node = self.node()
        client = Client(node.endpoint, token="secret")
        # A remote IP address is detected before connecting, and a host name afterwards.
        for seen, connections in (([False], 0), ([None, False], 1)):
            with mock.patch("oarlock._dial.is_loopback", mock.Mock(side_effect=seen)):
                with self.assertRaisesRegex(SettingsError, "OARLOCK_CA.*OARLOCK_INSECURE"):
                    client.inspect("a")
            eventually("it is connected", lambda count=connections: node.connections == count)
        self.assertEqual(node.received, [])
        with mock.patch("oarlock._dial.is_loopback", lambda _: False):
            Client(node.endpoint, token="secret", insecure=True).lock("a").acquire()
        self.assertEqual(node.received[0].headers["authorization"], "Bearer secret")


class SecureNode(Node):
    """A node with a certificate for `nodes.test`. The first such node hangs in the handshake."""

    def _serve(self, connection: socket.socket) -> None:
        if self.endpoint.startswith("127.0.7.1:"):
            return
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        _pem.load_chain(context, CERTIFICATE, PRIVATE_KEY)
        with contextlib.suppress(OSError):
            super()._serve(context.wrap_socket(connection, server_side=True))


@unittest.skipUnless(sys.platform == "linux", "this system has one loopback address")
class Addresses(WithNodes):
    """A host name that resolves to multiple nodes."""

    def named(self, *handlers, kind: type[Node] = Node) -> tuple[str, list[Node]]:
        """Starts one node per handler, and returns an endpoint that resolves to all of them."""
        nodes: list[Node] = []
        for number, handler in enumerate(handlers, 1):
            nodes.append(kind(handler, f"127.0.7.{number}", nodes[0].port if nodes else 0))
            self.addCleanup(nodes[-1].stop)
        stream = (socket.AF_INET, socket.SOCK_STREAM, 6, "")
        found = [(*stream, tuple(node.endpoint.split(":"))) for node in nodes]
        found = [(*stream, (host, int(port))) for *_, (host, port) in found]

        def look_up(_: object, port: int, *__: object) -> list[tuple[object, ...]]:
            # Clients from earlier tests may still be renewing their locks.
            if int(port) != nodes[0].port:
                raise socket.gaierror
            return found

        patch = mock.patch.object(socket, "getaddrinfo", look_up)
        patch.start()
        self.addCleanup(patch.stop)
        self.addCleanup(_resolver._addresses.clear)
        return f"nodes.test:{nodes[0].port}", nodes

    @staticmethod
    def requests(nodes: list[Node]) -> list[int]:
        """Returns the number of acquires that each node received."""
        return [len(node.requests("POST", "/locks/")) for node in nodes]

    @with_escalation(0.5, 2, 6)
    def test_hung_address_fails_over_to_the_next(self, hedge_delay: float) -> None:
        self.set(HEDGE_DELAY=hedge_delay)
        endpoint, nodes = self.named(lambda _: HANG, lambda _: HANG, healthy)
        client = Client(endpoint, timeout=20)
        client.lock("a").acquire()
        self.assertEqual(self.requests(nodes), [1, 1, 1])
        client.lock("a").acquire()
        self.assertEqual(self.requests(nodes), [1, 1, 2], "later calls know it")

    def test_leaderless_node_fails_over_to_the_next_address(self) -> None:
        endpoint, nodes = self.named(lambda _: problem("no-leader", 503), healthy)
        Client(endpoint, timeout=20).lock("a").acquire()
        self.assertEqual(self.requests(nodes), [1, 1])

    @with_escalation(0.5, 2, 6)
    def test_certificate_is_verified_after_an_address_failover(self, hedge_delay: float) -> None:
        self.set(HEDGE_DELAY=hedge_delay)
        endpoint, nodes = self.named(healthy, healthy, kind=SecureNode)
        Client(endpoint, ca=CERTIFICATE, timeout=20).lock("a").acquire()
        self.assertEqual(self.requests(nodes), [0, 1])
        other = endpoint.replace("nodes.test", "others.test")
        with self.assertRaisesRegex(Unreachable, "certificate verification failed"):
            Client(other, ca=CERTIFICATE, timeout=6 * hedge_delay).lock("a").acquire()

    @with_escalation(1.5, 6, 24)
    def test_lock_survives_a_hung_node_with_pooled_connections(self, ttl: float) -> None:
        endpoint, (first, second) = self.named(healthy, healthy)
        client = Client(endpoint)
        # Fill the pool with idle connections.
        others = [client.lock("b") for _ in range(8)]
        for work in [threading.Thread(target=lock.acquire) for lock in others]:
            work.start()
            self.addCleanup(work.join)
        with client.lock("a", ttl=ttl) as lock:
            first.handler = lambda _: HANG
            eventually("renewals there", lambda: len(second.requests("POST", "renew")) >= 4, lock)
            lock.raise_if_lost()

    @with_escalation(0.3, 2, 10)
    def test_wait_fails_over_to_the_next_address(self, stream_idle: float) -> None:
        self.set(STREAM_IDLE_SECONDS=stream_idle)
        replies = iter([HELD])
        endpoint, (_, second) = self.named(
            lambda _: next(replies, HANG), lambda _: events(("granted", lease()))
        )
        Client(endpoint).lock("a", wait=60).acquire()
        self.assertEqual(self.requests([second]), [1])


class Renewals(WithNodes):
    """Renewals and losses."""

    @with_escalation(1.5, 6, 24)
    def test_renewals_fail_over_from_a_hung_node(self, ttl: float) -> None:
        first, second = self.node(), self.node()
        client = Client([first.endpoint, second.endpoint])
        with client.lock("a", ttl=ttl) as lock:
            first.handler = lambda _: HANG
            eventually(
                "renewals elsewhere", lambda: len(second.requests("POST", "renew")) >= 4, lock
            )
            self.assertFalse(lock.lost)
            lock.raise_if_lost()

    @with_escalation(2, 8, 24)
    def test_loss_is_reported_before_the_lease_expires(self, ttl: float) -> None:
        node, called = self.node(), threading.Event()
        lock = Client(node.endpoint).lock("a", ttl=ttl, on_lost=called.set)
        began = time.monotonic()
        with self.assertRaisesRegex(LockLost, "no renewal succeeded"):
            with lock:
                node.handler = lambda _: HANG
                self.assertFalse(lock.lost)
                self.assertTrue(lock.lost.wait(30))
                lost_after = time.monotonic() - began
                self.assertTrue(called.wait(30))
                self.assertEqual(lock.remaining(), 0)
                with self.assertRaises(LockLost):
                    lock.raise_if_lost()
        # The loss is reported when a third of the TTL remains.
        self.assertGreater(lost_after, 0.6 * ttl)

    def test_lock_with_the_minimum_ttl_is_renewed(self) -> None:
        node = self.node()
        client = Client(node.endpoint)
        ends = time.monotonic() + 120
        while time.monotonic() < ends:
            # A stall of the host can exceed such a short TTL, but not on every attempt.
            with contextlib.suppress(OarlockError), client.lock("a", ttl=0.1) as lock:
                count = len(node.received)
                eventually("renewals", lambda count=count: len(node.received) > count + 5, lock)
                lock.raise_if_lost()
                return
        self.fail("it was lost each time")

    def test_lease_deadline_starts_at_the_send_time(self) -> None:
        def slow(request: ReceivedRequest) -> Reply:
            time.sleep(0.3)
            return healthy(request)

        node = self.node(slow)
        lock = Client(node.endpoint).lock("a", ttl=600).acquire()
        now = time.monotonic()
        # Two thirds of (600 s minus 1 % and 50 ms), regardless of the response time.
        self.assertLessEqual(now + lock.remaining(), node.received[0].at + 593.95 * 2 / 3 + 0.001)

    def test_suspension_past_the_deadline_loses_the_lock(self) -> None:
        node = self.node()
        lock = Client(node.endpoint).lock("a", ttl=30).acquire()
        resumed_at = _clock.now() + 60
        with mock.patch("oarlock._clock.now", lambda: resumed_at):
            self.assertTrue(lock.lost)
        self.assertTrue(lock.lost, "a loss is final")
        with self.assertRaises(LockLost):
            lock.release()

    @with_escalation(1, 5, 25)
    def test_force_release_is_reported_as_the_loss_reason(self, ttl: float) -> None:
        node = self.node()
        with self.assertRaisesRegex(LockLost, "force-released"):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                node.handler = lambda _: problem("lease-gone", 410, how="forced")
                self.assertTrue(lock.lost.wait(30))

    def test_release_reports_an_undetected_loss(self) -> None:
        node = self.node()
        with self.assertRaises(LockLost):
            with Client(node.endpoint).lock("a"):
                node.handler = lambda _: problem("lease-gone", 410, how="forced")

    @with_escalation(1, 5, 25)
    def test_error_of_the_body_takes_precedence_over_a_loss(self, ttl: float) -> None:
        node = self.node()
        with self.assertRaises(ZeroDivisionError):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                node.handler = lambda _: problem("lease-gone", 410, how="forced")
                self.assertTrue(lock.lost.wait(30))
                raise ZeroDivisionError

    def test_joined_lock_reserves_time_to_stop_before_max_hold_of_holder(self) -> None:
        def capped(request: ReceivedRequest) -> Reply:
            return Reply(200, lease(300_000 if "renew" in request.path else 1))

        lock = Client(self.node(capped).endpoint).lock("a", holder="b", ttl=600).acquire()
        # The 300 s that remain, minus a third of the TTL.
        self.assertTrue(0 < lock.remaining() < 100, lock.remaining())

    @with_escalation(3, 12, 30)
    def test_lock_survives_a_transient_renewal_rejection(self, ttl: float) -> None:
        node = self.node()
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            node.handler = lambda _: problem("quota-exceeded", 429)
            eventually("a renewal is refused", lambda: node.requests("POST", "renew"), lock)
            node.handler = healthy
            count = len(node.received)
            eventually("it is renewed", lambda: len(node.received) > count + 1, lock)
            self.assertFalse(lock.lost)

    def test_renewal_is_retried_after_a_429_and_a_hung_node(self) -> None:
        replies = iter([problem("quota-exceeded", 429)])
        late = Reply(200, lease(ttl_ms=1))
        hung = self.node(lambda request: HANG if "renew" in request.path else late)
        busy = self.node(lambda request: next(replies, None) or healthy(request))
        client = Client([hung.endpoint, busy.endpoint])
        # The grant has almost expired on arrival, so it is usable only after a renewal.
        client.lock("a", ttl=6).acquire().raise_if_lost()

    def test_release_ends_a_wait_for_the_loss_signal(self) -> None:
        lock = Client(self.node().endpoint).lock("a").acquire()
        results: list[bool] = []
        waiter = threading.Thread(target=lambda: results.append(lock.lost.wait()))
        waiter.start()
        lock.release()
        waiter.join(30)
        self.assertEqual(results, [False])

    @unittest.skipUnless(hasattr(signal, "setitimer"), "this system has no interval timer")
    def test_signal_handler_can_inspect_and_release_the_lock(self) -> None:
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

    @with_escalation(0.3, 2, 10)
    def test_release_without_a_response_only_warns(self, timeout: float) -> None:
        node = self.node()
        with Client(node.endpoint, timeout=timeout).lock("a"):
            node.handler = lambda _: HANG


class Waiting(WithNodes):
    """Waiting in the queue."""

    def queue(self, stream) -> Node:
        """Starts a node whose lock is held. `stream` handles the requests that wait."""

        def handler(request: ReceivedRequest) -> Reply:
            if request.headers.get("accept") == "text/event-stream":
                return stream(request)
            return HELD if request.path == "/v1/locks/a" else healthy(request)

        return self.node(handler)

    @with_escalation(0.3, 2, 10)
    def test_wait_fails_over_with_the_same_request_id(self, stream_idle: float) -> None:
        self.set(STREAM_IDLE_SECONDS=stream_idle)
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
        waits = [it for node in nodes for it in node.received if "wait_ms" in it.body]
        self.assertEqual(len(waits), 5)
        self.assertEqual(len({wait.body["request_id"] for wait in waits}), 1)

    @with_escalation(0.3, 2, 10)
    def test_rejected_stream_falls_back_to_a_plain_request(self, stream_idle: float) -> None:
        self.set(STREAM_IDLE_SECONDS=stream_idle)
        replies = iter([HANG])

        def handler(request: ReceivedRequest) -> Reply:
            if "wait_ms" not in request.body:
                return HELD if request.path == "/v1/locks/a" else healthy(request)
            if request.headers.get("accept") == "text/event-stream":
                return problem("quota-exceeded", 429)
            return next(replies, None) or healthy(request)

        node = self.node(handler)
        with Client(node.endpoint).lock("a", wait=60) as lock:
            self.assertEqual(lock.token, 7)
        waits = [request.body for request in node.received if "wait_ms" in request.body]
        self.assertEqual((len(waits), len({wait["request_id"] for wait in waits})), (4, 1))
        node.handler = lambda _: problem("quota-exceeded", 429)
        with self.assertRaises(Refused):
            Client(node.endpoint).lock("a", wait=60).acquire()

    @with_escalation(0.3, 2, 10)
    def test_plain_wait_stays_open_until_another_node_responds(self, stream_idle: float) -> None:
        self.set(STREAM_IDLE_SECONDS=stream_idle)
        plain_waits: list[ReceivedRequest] = []
        was_closed = []

        def handler(request: ReceivedRequest) -> Reply:
            if "wait_ms" not in request.body:
                return HELD if request.path == "/v1/locks/a" else healthy(request)
            if plain_waits:
                was_closed.append(plain_waits[0].is_over)
                return events(("granted", lease()))
            if request.headers.get("accept") == "text/event-stream":
                return problem("quota-exceeded", 429)
            plain_waits.append(request)
            return HANG

        node, hung = self.node(handler), self.node(lambda _: HANG)
        Client([node.endpoint, hung.endpoint]).lock("a", wait=60).acquire()
        self.assertEqual(was_closed, [False])
        eventually("the old request is closed", lambda: plain_waits[0].is_over)

    @with_escalation(0.3, 2, 10)
    def test_wait_continues_after_an_outage_during_a_confirmation(self, timeout: float) -> None:
        tries, recorded = iter([CUT]), set()

        def handler(request: ReceivedRequest) -> Reply:
            if "wait_ms" not in request.body:
                return next(tries, HELD) if request.path == "/v1/locks/a" else healthy(request)
            if request.body["wait_ms"] == 1:
                recorded.add(request.body["request_id"])
                return CUT
            if request.body["request_id"] in recorded:
                return problem("wait-timeout", 409, lock="a")
            return events(("granted", lease()))

        lock = Client(self.node(handler).endpoint, timeout=timeout).lock("a", wait=600).acquire()
        self.assertEqual((lock.token, len(recorded)), (7, 1))

    def test_cancelled_wait_leaves_the_queue(self) -> None:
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
        self.assertEqual(len(node.requests("DELETE", PLACE["lease_id"])), 1)

    def test_grant_during_cancellation_is_released(self) -> None:
        received, respond = threading.Event(), threading.Event()

        def slow(request: ReceivedRequest) -> Reply:
            if request.method == "POST":
                received.set()
                self.assertTrue(respond.wait(30))
            return healthy(request)

        node = self.node(slow)

        async def cancel() -> None:
            task = asyncio.ensure_future(AsyncClient(node.endpoint).lock("a").acquire())
            await asyncio.get_running_loop().run_in_executor(None, received.wait, 30)
            task.cancel()
            asyncio.get_running_loop().call_later(0.1, respond.set)
            with self.assertRaises(asyncio.CancelledError):
                await task

        asyncio.run(cancel())
        self.assertEqual(len(node.requests("DELETE", "/v1/leases/")), 1)

    def test_error_in_on_wait_ends_the_wait(self) -> None:
        node = self.queue(lambda _: events(("queued", PLACE), then="hang"))

        def fail(_: object) -> None:
            raise ZeroDivisionError

        with self.assertRaises(ZeroDivisionError):
            Client(node.endpoint).lock("a", wait=60, on_wait=fail).acquire()
        self.assertEqual(len(node.requests("DELETE", PLACE["lease_id"])), 1)


if __name__ == "__main__":
    unittest.main()
