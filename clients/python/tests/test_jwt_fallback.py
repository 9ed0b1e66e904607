"""Fallback to the accepted JWT while the cluster does not know the issuer's new key.

The cases here need the client's internals. The conformance suite has the others.
"""

from __future__ import annotations

import os
import threading
from unittest import mock

from mock_node import TEST_TIMEOUT, ReceivedRequest, problem
from test_credentials import WithFiles
from test_faults import healthy
from test_id_token import CLAIMS, jwt

from oarlock import Client, _jwt_fallback
from oarlock._engine import engine

OLD = jwt(0)
#: A JWT of another signing key.
NEW = f"eyJhbGciOiJSUzI1NiIsImtpZCI6IjIifQ.{CLAIMS}.signature-1"


def token_of(request: ReceivedRequest) -> str:
    return request.headers["authorization"].removeprefix("Bearer ")


class KeyRotation(WithFiles):
    """A client that starts with `OLD` in its token file, and a node that accepts only `OLD`."""

    def setUp(self) -> None:
        super().setUp()
        self.set(HEDGE_DELAY=TEST_TIMEOUT)
        self.fallback_lasts(3600)
        self.accepted = {OLD}
        rejection = problem("unauthenticated", 401)
        self.cluster = self.node(
            lambda it: healthy(it) if token_of(it) in self.accepted else rejection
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
