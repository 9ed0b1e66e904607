"""Fallback to the accepted JWT while the cluster does not know the issuer's new key.

The cases here need a race or the client's internals. The conformance suite has the others.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

from mock_node import TEST_TIMEOUT, ReceivedRequest, Reply, lease, problem
from test_credentials import WithFiles
from test_faults import healthy
from test_id_token import CLAIMS, jwt

from oarlock import Client, _jwt_fallback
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
        self.accepted = {OLD}
        self.reject = lambda: problem("unauthenticated", 401)
        self.cluster = self.node(
            lambda it: healthy(it) if token_of(it) in self.accepted else self.reject()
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

    def presented(self) -> list[str]:
        """Sends one request, and returns the token of each attempt."""
        self.cluster.received.clear()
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

    def test_latest_jwt_is_presented_after_fallback(self) -> None:
        self.rotate(NEW)
        self.assertEqual(self.presented(), [NEW, OLD])
        self.rotate(NEW)
        self.assertEqual(self.presented(), [OLD])
        self.fallback_lasts(0)
        self.accepted = {NEW}
        self.assertEqual(self.presented(), [NEW])

    def test_unused_jwt_does_not_displace_accepted_jwt(self) -> None:
        self.rotate(jwt(1))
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

    def test_concurrent_requests_all_fall_back(self) -> None:
        self.rotate(NEW)
        together = threading.Barrier(3, timeout=TEST_TIMEOUT)
        self.reject = lambda: (together.wait(), problem("unauthenticated", 401))[1]
        with ThreadPoolExecutor(3) as pool:
            self.assertEqual(len(list(pool.map(self.client.inspect, "abc"))), 3)
