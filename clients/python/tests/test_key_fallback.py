"""Fallback to the previous JWT while the cluster does not know the issuer's new signing key."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from mock_node import TEST_TIMEOUT, ReceivedRequest, Reply, events, eventually, lease, problem
from test_credentials import WithFiles
from test_faults import HELD, PLACE, healthy
from test_id_token import CLAIMS, GITHUB, jwt
from test_watch import event, stream

from oarlock import Client, Refused, _key_fallback
from oarlock._engine import engine

OLD = jwt(0)
#: Two JWTs of another signing key.
NEW, NEWER = (f"eyJhbGciOiJSUzI1NiIsImtpZCI6IjIifQ.{CLAIMS}.signature-{it}" for it in (1, 2))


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
        patch = mock.patch.object(_key_fallback, "FALLBACK_SECONDS", seconds)
        patch.start()
        self.addCleanup(patch.stop)

    def rotate(self, token: str) -> None:
        """Rewrites the token file. The new client loads it into the credentials that all share."""
        with mock.patch.dict(os.environ, OARLOCK_TOKEN_FILE=self.file("token", token)):
            self.client = Client(self.cluster.endpoint, timeout=TEST_TIMEOUT)

    def presented(self, is_rejected: bool = False) -> list[str]:
        """Sends one request, and returns the token of each attempt."""
        self.cluster.received.clear()
        if is_rejected:
            self.assertRaises(Refused, self.client.inspect, "a")
        else:
            self.client.inspect("a")
        return [token_of(it) for it in self.cluster.received]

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

    def test_reload_precedes_fallback(self) -> None:
        self.rotate(NEW)
        self.reject = lambda: (self.file("token", NEWER), problem("unauthenticated", 401))[1]
        self.assertEqual(self.presented(), [NEW, NEWER, OLD])

    def test_latest_jwt_is_presented_after_fallback(self) -> None:
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])
        self.rotate(NEWER)
        self.assertEqual(self.presented(), [OLD])
        self.fallback_lasts(0)
        self.accepted = {NEWER}
        self.assertEqual(self.presented(), [NEWER])
        self.fallback_lasts(3600)
        self.accepted = {OLD}
        self.assertEqual(self.presented(), [NEWER, OLD])

    def test_jwt_that_is_too_old_is_not_presented(self) -> None:
        self.rotate(NEW)
        with mock.patch.object(_key_fallback, "RETENTION_SECONDS", 0):
            self.assertEqual(self.presented(is_rejected=True), [NEW])

    def test_fallback_outlasts_second_change_of_key(self) -> None:
        third = NEW.replace(".", "AA.", 1)
        self.rotate(NEW)
        self.rotate(third)
        self.assertEqual(self.presented(), [third, OLD])

    def test_revocation_ends_access_after_one_extra_request(self) -> None:
        self.rotate(NEW)
        self.accepted = set()
        self.assertEqual(self.presented(is_rejected=True), [NEW, OLD])
        self.assertEqual(self.presented(is_rejected=True), [OLD])

    def test_forbidden_request_does_not_fall_back(self) -> None:
        self.rotate(NEW)
        self.reject = lambda: problem("forbidden", 403)
        self.assertEqual(self.presented(is_rejected=True), [NEW])

    def test_access_token_discards_former_jwt(self) -> None:
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])
        self.rotate("access-token")
        self.assertEqual(self.presented(is_rejected=True), ["access-token"])

    def test_concurrent_requests_all_fall_back(self) -> None:
        self.rotate(NEW)
        together = threading.Barrier(3, timeout=TEST_TIMEOUT)
        self.reject = lambda: (together.wait(), problem("unauthenticated", 401))[1]
        with ThreadPoolExecutor(3) as pool:
            self.assertEqual(len(list(pool.map(self.client.inspect, "abc"))), 3)

    def test_wait_reconnects_with_former_jwt(self) -> None:
        def queue(request: ReceivedRequest) -> Reply:
            if request.headers.get("accept") != "text/event-stream":
                return HELD
            self.respond = lambda _: events(("granted", lease()))
            self.rotate(NEW)
            engine().call(lambda: engine().nodes(self.client._settings))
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
