"""Rotation of access tokens and certificates while a program runs."""

from __future__ import annotations

import contextlib
import os
import pathlib
import socket
import ssl
import tempfile
import threading
from unittest import mock

from mock_node import (
    CUT,
    Node,
    ReceivedRequest,
    Reply,
    events,
    eventually,
    lease,
    problem,
    with_escalation,
)
from test_faults import HELD, PLACE, WithNodes, healthy
from test_settings import CERTIFICATE, PRIVATE_KEY

from oarlock import Client, LockLost, Refused, _credentials, _pem

# Generated for these tests, and used nowhere else.
RENEWED_CERTIFICATE = """\
-----BEGIN CERTIFICATE-----
MIIBkTCCATigAwIBAgIUcisbkFqpe74WhEUpE/7Ydr79Yt8wCgYIKoZIzj0EAwIw
EjEQMA4GA1UEAwwHcmVuZXdlZDAgFw0yNjEyMjIxOTMyMzdaGA8yMTI2MTEyODE5
MzIzN1owEjEQMA4GA1UEAwwHcmVuZXdlZDBZMBMGByqGSM49AgEGCCqGSM49AwEH
A0IABK/g7RvQCmrQh6oXYsbPpyZm8DYu4g6X9RKhm6UoZ5BzN7mdvP8/3I4abiN5
rOsotjbz90SCxhK04t9GA7TIV9WjajBoMB0GA1UdDgQWBBRDdsz8CO+h5VqIqWFp
gW4tEZ3i5TAfBgNVHSMEGDAWgBRDdsz8CO+h5VqIqWFpgW4tEZ3i5TAVBgNVHREE
DjAMggpub2Rlcy50ZXN0MA8GA1UdEwEB/wQFMAMBAf8wCgYIKoZIzj0EAwIDRwAw
RAIgXDHwXLwTyyNGQZSKvjm0mxyCjGXIBk34YGERkKVFwTYCICve9aVZchGVUaH7
3YcSRylxSrqidSXUY89oPczPGSyX
-----END CERTIFICATE-----
"""
RENEWED_KEY = """\
-----BEGIN PRIVATE KEY-----
MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgpu36mIAi9HYVHnma
CKQ72iRs/4mnPLbAYNjKMDQSqqGhRANCAASv4O0b0Apq0IeqF2LGz6cmZvA2LuIO
l/USoZulKGeQcze5nbz/P9yOGm4jeazrKLY28/dEgsYStOLfRgO0yFfV
-----END PRIVATE KEY-----
"""


class StrictNode(Node):
    """A TLS node that accepts client certificates from only one CA."""

    ca = CERTIFICATE

    def _serve(self, connection: socket.socket) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        _pem.load_chain(context, CERTIFICATE, PRIVATE_KEY)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self.ca)
        with contextlib.suppress(OSError):
            super()._serve(context.wrap_socket(connection, server_side=True))


class WithFiles(WithNodes):
    """Provides a temporary directory for credential files."""

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = pathlib.Path(directory.name)

    def file(self, name: str, text: str) -> str:
        """Replaces a file atomically, as a tool that rotates credentials does."""
        (self.directory / "next").write_text(text)
        os.replace(self.directory / "next", self.directory / name)
        return str(self.directory / name)


class Tokens(WithFiles):
    """Rotation of the file in `OARLOCK_TOKEN_FILE`."""

    def setUp(self) -> None:
        super().setUp()
        path = self.file("token", "old")
        patch = mock.patch.dict(os.environ, OARLOCK_TOKEN_FILE=path)
        patch.start()
        self.addCleanup(patch.stop)
        #: The tokens that the nodes accept.
        self.good = ["old"]

    def handler(self, request: ReceivedRequest) -> Reply:
        if request.headers.get("authorization", "").partition(" ")[2] not in self.good:
            return problem("unauthenticated", 401)
        return healthy(request)

    @staticmethod
    def renewals(node: Node, token: str) -> int:
        bearer = f"Bearer {token}"
        renewals = node.requests("POST", "renew")
        return len([it for it in renewals if it.headers.get("authorization") == bearer])

    def test_rejection_names_empty_token_file(self) -> None:
        path = self.file("token", "\n")
        client = Client(self.node(self.handler).endpoint)
        for wait in (0, 60):
            with self.assertRaises(Refused) as raised, client.lock("a", wait=wait):
                pass
            self.assertIn(f"{path} is empty", str(raised.exception))
            self.assertEqual(raised.exception.type, "unauthenticated")

    @with_escalation(3, 12, 30)
    def test_lock_survives_token_rotation(self, ttl: float) -> None:
        node = self.node(self.handler)
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            self.file("token", "new")
            self.good = ["new"]
            eventually("the new one is used", lambda: self.renewals(node, "new") > 3, lock)
            lock.raise_if_lost()

    @with_escalation(6, 30)
    def test_lock_survives_revocation_before_the_new_token_arrives(self, ttl: float) -> None:
        node = self.node(self.handler)
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            count, self.good = self.renewals(node, "old"), ["new"]
            eventually("it is refused", lambda: self.renewals(node, "old") > count, lock)
            # A shell redirection truncates the file before it writes the new content.
            (self.directory / "token").write_text("")
            count = self.renewals(node, "old")
            eventually("it is refused", lambda: self.renewals(node, "old") > count, lock)
            self.file("token", "new")
            eventually("the new one is used", lambda: self.renewals(node, "new") > 3, lock)
            lock.raise_if_lost()

    @with_escalation(1.5, 6, 24)
    def test_new_token_is_used_before_the_old_one_expires(self, ttl: float) -> None:
        self.good = ["old", "new"]
        node = self.node(self.handler)
        with mock.patch.object(_credentials, "RELOAD_SECONDS", 0.1):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                self.file("token", "new")
                eventually("the new one is used", lambda: self.renewals(node, "new"), lock)

    def test_new_client_reloads_the_token_file(self) -> None:
        self.good = ["old", "new"]
        node = self.node(self.handler)
        old = Client(node.endpoint)
        old.inspect("a")
        self.file("token", "new")
        Client(node.endpoint).inspect("a")
        old.inspect("a")
        tokens = [request.headers["authorization"] for request in node.received]
        self.assertEqual(tokens, ["Bearer old", "Bearer new", "Bearer new"])
        self.assertEqual(node.connections, 1)

    def test_token_rotation_keeps_the_request_id_of_a_wait(self) -> None:
        queued = threading.Event()

        def handler(request: ReceivedRequest) -> Reply:
            if request.headers.get("accept") != "text/event-stream":
                return HELD if request.path == "/v1/locks/a" else healthy(request)
            if request.headers["authorization"] == "Bearer new":
                return events(("granted", lease()))
            queued.set()
            self.file("token", "new")
            revoked = vars(problem("unauthenticated", 401, "unknown"))["body"]
            return events(("queued", PLACE), ("refused", revoked))

        node = self.node(handler)
        self.assertEqual(Client(node.endpoint).lock("a", wait=60).acquire().token, 7)
        waits = [
            request.body["request_id"] for request in node.received if "wait_ms" in request.body
        ]
        self.assertEqual((len(waits), len(set(waits))), (2, 1))

    @with_escalation(1.5, 6, 24)
    def test_revoked_token_is_reported_as_the_loss_reason(self, ttl: float) -> None:
        node = self.node(self.handler)
        with self.assertRaisesRegex(LockLost, "succeeded in time: unauthenticated"):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                self.good = []
                self.assertTrue(lock.lost.wait(30))
        with self.assertRaises(Refused):
            Client(node.endpoint).lock("a", wait=60).acquire()

    def test_token_pipe_is_read_only_once(self) -> None:
        reading, writing = os.pipe()
        self.addCleanup(os.close, reading)
        os.write(writing, b"old")
        os.close(writing)
        node = self.node(self.handler)
        with mock.patch.dict(os.environ, OARLOCK_TOKEN_FILE=f"/dev/fd/{reading}"):
            client = Client(node.endpoint)
        client.inspect("a")
        self.good = []
        with self.assertRaises(Refused):
            client.inspect("a")


class Certificates(WithFiles):
    """Rotation of the client certificate and its key."""

    @with_escalation(3, 12, 30)
    def test_lock_survives_certificate_rotation(self, ttl: float) -> None:
        node = StrictNode(healthy)
        self.addCleanup(node.stop)
        files = {"cert": self.file("cert", CERTIFICATE), "key": self.file("key", PRIVATE_KEY)}
        found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", node.port))]
        with mock.patch.object(socket, "getaddrinfo", lambda *_, **__: found):
            client = Client(f"nodes.test:{node.port}", ca=CERTIFICATE, **files)
            with client.lock("a", ttl=ttl) as lock:
                self.file("cert", RENEWED_CERTIFICATE)
                self.file("key", RENEWED_KEY)
                node.ca = RENEWED_CERTIFICATE
                replies = iter([CUT])
                node.handler = lambda request: next(replies, None) or healthy(request)
                count = len(node.received)
                eventually("it is renewed", lambda: len(node.received) > count + 3, lock)
                lock.raise_if_lost()
                self.assertGreater(node.connections, 1)
