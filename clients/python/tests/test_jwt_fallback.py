"""Fallback to the accepted JWT while the cluster does not know the issuer's new key."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

from mock_node import TEST_TIMEOUT, ReceivedRequest, Reply, events, eventually, lease, problem
from test_credentials import WithFiles
from test_faults import HELD, PLACE, healthy
from test_id_token import CLAIMS, GITHUB, jwt
from test_watch import event, stream

from oarlock import Client, Refused, _jwt_fallback
from oarlock._engine import engine

OLD = jwt(0)
#: Two JWTs of another signing key.
NEW, NEWER = (f"eyJhbGciOiJSUzI1NiIsImtpZCI6IjIifQ.{CLAIMS}.signature-{it}" for it in (1, 2))
#: A JWT of a third signing key.
THIRD = NEW.replace(".", "AA.", 1)


def token_of(request: ReceivedRequest) -> str:
    return request.headers["authorization"].removeprefix("Bearer ")


class KeyRotation(WithFiles):
    """A client that starts with `OLD` in its token file, and a node that accepts only `OLD`."""

    def setUp(self) -> None:
        super().setUp()
        self.set(HEDGE_DELAY=TEST_TIMEOUT)
        self.fallback_lasts(3600)
        self.accepted, self.respond = {OLD}, healthy
        self.reject = lambda: problem("unauthenticated", 401)
        self.cluster = self.node(
            lambda it: self.respond(it) if token_of(it) in self.accepted else self.reject()
        )
        self.addCleanup(engine().call, lambda: engine().disconnect(self.cluster.endpoint))
        self.rotate(OLD)
        self.client.inspect("a")

    def fallback_lasts(self, seconds: float) -> None:
        patch = mock.patch.object(_jwt_fallback, "FALLBACK_SECONDS", seconds)
        patch.start()
        self.addCleanup(patch.stop)

    def rotate(self, token: str) -> None:
        """Rewrites the token file. The new client loads it into the credentials that all share."""
        with mock.patch.dict(os.environ, OARLOCK_TOKEN_FILE=self.file("token", token)):
            self.client = Client(self.cluster.endpoint, timeout=TEST_TIMEOUT)
        loaded = threading.Event()
        engine().call(lambda: (engine().nodes(self.client._settings), loaded.set()))
        self.assertTrue(loaded.wait(TEST_TIMEOUT))

    def presented(self, is_rejected: bool = False) -> list[str]:
        """Sends one request, and returns the token of each attempt."""
        self.cluster.received.clear()
        if is_rejected:
            self.assertRaises(Refused, self.client.inspect, "a")
        else:
            self.client.inspect("a")
        return [token_of(it) for it in self.cluster.received]

    @contextmanager
    def slow_request(self, response: Reply) -> Iterator[None]:
        """Sends a request whose first attempt gets `response` after the block. It must succeed."""
        arrived, resume, handler = threading.Event(), threading.Event(), self.cluster.handler
        self.cluster.handler = lambda _: (arrived.set(), resume.wait(TEST_TIMEOUT), response)[2]
        with ThreadPoolExecutor(1) as pool:
            result = pool.submit(self.client.inspect, "slow")
            self.assertTrue(arrived.wait(TEST_TIMEOUT))
            self.cluster.handler = handler
            try:
                yield
            finally:
                resume.set()
            result.result()

    def test_id_token_of_unknown_key_falls_back(self) -> None:
        issued = [OLD]
        github = self.node(lambda _: Reply(200, {"value": issued[-1]}))
        url = f"http://{github.endpoint}/token?v=2"
        with mock.patch.dict(os.environ, {**GITHUB, "ACTIONS_ID_TOKEN_REQUEST_URL": url}):
            self.client = Client(self.cluster.endpoint, timeout=TEST_TIMEOUT)
        self.assertEqual(self.presented(), [OLD])
        issued.append(NEW)
        eventually("the client falls back", lambda: self.presented() == [NEW, OLD])
        self.assertEqual(self.presented(), [OLD])

    def test_token_file_of_unknown_key_falls_back(self) -> None:
        self.rotate(NEW)
        self.client.lock("a").acquire().release()
        self.assertEqual([token_of(it) for it in self.cluster.received[1:]], [NEW, OLD, OLD])

    def test_running_key_fetch_starts_fallback(self) -> None:
        self.rotate(NEW)
        self.reject = lambda: problem("jwt-undecided", 503, detail="the keys are being fetched")
        self.assertEqual(self.presented(), [NEW, OLD])

    def test_pending_key_starts_fallback(self) -> None:
        self.rotate(NEW)
        self.reject = lambda: problem("jwt-undecided", 503, auth_error="jwt-key-pending")
        self.assertEqual(self.presented(), [NEW, OLD])

    def test_reload_precedes_fallback(self) -> None:
        self.rotate(NEW)
        self.reject = lambda: (self.file("token", NEWER), problem("unauthenticated", 401))[1]
        self.assertEqual(self.presented(), [NEW, NEWER, OLD])

    def test_latest_jwt_is_presented_after_fallback(self) -> None:
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])
        self.rotate(NEW)
        self.assertEqual(self.presented(), [OLD])
        self.fallback_lasts(0)
        self.accepted = {NEW}
        self.assertEqual(self.presented(), [NEW])

    def test_new_token_ends_fallback(self) -> None:
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])
        self.rotate(NEWER)
        self.assertEqual(self.presented(), [NEWER, OLD])

    def test_new_key_with_same_id_falls_back(self) -> None:
        self.rotate(jwt(1))
        self.assertEqual(self.presented(), [jwt(1), OLD])

    def test_second_rotation_falls_back_to_second_key(self) -> None:
        self.accepted = {OLD, NEW}
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW])
        self.rotate(THIRD)
        self.assertEqual(self.presented(), [THIRD, NEW])

    def test_unused_jwt_does_not_displace_accepted_jwt(self) -> None:
        self.rotate(jwt(1))
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])

    def test_rejected_jwt_does_not_displace_accepted_jwt(self) -> None:
        self.rotate(jwt(1))
        self.assertEqual(self.presented(), [jwt(1), OLD])
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])

    def test_slow_success_records_jwt_of_its_request(self) -> None:
        self.accepted = {OLD, NEW}
        self.rotate(NEW)
        with self.slow_request(Reply(200, lease())):
            self.rotate(THIRD)
            self.assertEqual(self.presented(), [THIRD, OLD])
        self.assertEqual(self.presented(), [NEW])

    def test_slow_success_does_not_displace_later_jwt(self) -> None:
        self.accepted = {OLD, NEW}
        with self.slow_request(Reply(200, lease())):
            self.rotate(NEW)
            self.assertEqual(self.presented(), [NEW])
        self.rotate(THIRD)
        self.assertEqual(self.presented(), [THIRD, NEW])

    def test_slow_401_is_retried_after_refresh(self) -> None:
        self.rotate(NEW)
        with self.slow_request(self.reject()):
            self.assertEqual(self.presented(), [NEW, OLD])
            self.rotate(NEWER)
            self.cluster.received.clear()
        self.assertEqual([token_of(it) for it in self.cluster.received], [NEWER, OLD])

    def test_slow_401_is_retried_once_its_jwt_is_accepted(self) -> None:
        self.rotate(NEW)
        with self.slow_request(self.reject()):
            self.accepted = {NEW}
            self.assertEqual(self.presented(), [NEW])

    def test_event_stream_counts_as_accepted(self) -> None:
        self.accepted = {OLD, NEW}
        self.rotate(NEW)
        self.respond = lambda _: stream(event(7), then="hang")
        with self.client.watch("a") as watch:
            watch.next(TEST_TIMEOUT)
        self.respond = healthy
        self.rotate(THIRD)
        self.assertEqual(self.presented(), [THIRD, NEW])

    def test_revocation_ends_access_after_one_extra_request(self) -> None:
        self.rotate(NEW)
        self.accepted = set()
        self.assertEqual(self.presented(is_rejected=True), [NEW, OLD])
        self.assertEqual(self.presented(is_rejected=True), [OLD])

    def test_forbidden_request_does_not_fall_back(self) -> None:
        self.rotate(NEW)
        self.reject = lambda: problem("forbidden", 403)
        self.assertEqual(self.presented(is_rejected=True), [NEW])

    def test_access_token_discards_accepted_jwt(self) -> None:
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])
        self.rotate("access-token")
        self.assertEqual(self.presented(is_rejected=True), ["access-token"])
        self.accepted = {OLD, "access-token"}
        self.assertEqual(self.presented(), ["access-token"])
        self.rotate(NEWER)
        self.assertEqual(self.presented(is_rejected=True), [NEWER])

    def test_concurrent_requests_all_fall_back(self) -> None:
        self.rotate(NEW)
        together = threading.Barrier(3, timeout=TEST_TIMEOUT)
        self.reject = lambda: (together.wait(), problem("unauthenticated", 401))[1]
        with ThreadPoolExecutor(3) as pool:
            self.assertEqual(len(list(pool.map(self.client.inspect, "abc"))), 3)

    def test_wait_reconnects_with_accepted_jwt(self) -> None:
        def queue(request: ReceivedRequest) -> Reply:
            if request.headers.get("accept") != "text/event-stream":
                return HELD
            self.respond = lambda _: events(("granted", lease()))
            self.rotate(NEW)
            return events(("queued", PLACE))

        self.respond = queue
        lock = self.client.lock("a", wait=TEST_TIMEOUT).acquire()
        self.respond = healthy
        lock.release()
        sent = self.cluster.requests("POST", "/locks/")[-3:]
        self.assertEqual([token_of(it) for it in sent], [OLD, NEW, OLD])
        self.assertEqual(len({it.body["request_id"] for it in sent}), 1)

    def test_watch_falls_back(self) -> None:
        self.rotate(NEW)
        self.respond = lambda _: stream(event(7), then="hang")
        with self.client.watch("a") as watch:
            self.assertEqual(watch.next(TEST_TIMEOUT).revision, 7)
