"""Access tokens and certificates that are renewed while a program runs."""

from __future__ import annotations

import contextlib
import os
import pathlib
import socket
import ssl
import tempfile
import threading
from unittest import mock

from mock_node import CUT, Heard, Node, Reply, events, eventually, lease, patiently, problem
from test_faults import HELD, PLACE, WithNodes, healthy
from test_settings import CERTIFICATE, PRIVATE_KEY

from oarlock import Client, LockLost, Refused, _access, _pem

# Made for these tests, and used nowhere else.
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
    """A node that accepts clients of one authority alone."""

    authority = CERTIFICATE

    def _serve(self, connection: socket.socket) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        _pem.load_chain(context, CERTIFICATE, PRIVATE_KEY)
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(cadata=self.authority)
        with contextlib.suppress(OSError):
            super()._serve(context.wrap_socket(connection, server_side=True))


class WithFiles(WithNodes):
    """Files that change."""

    def setUp(self) -> None:
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = pathlib.Path(folder.name)

    def file(self, name: str, text: str) -> str:
        """Writes a file as a whole, as a renewal does."""
        (self.folder / "next").write_text(text)
        os.replace(self.folder / "next", self.folder / name)
        return str(self.folder / name)


class Tokens(WithFiles):
    """The file that `OARLOCK_TOKEN_FILE` names."""

    def setUp(self) -> None:
        super().setUp()
        path = self.file("token", "old")
        patch = mock.patch.dict(os.environ, OARLOCK_TOKEN_FILE=path)
        patch.start()
        self.addCleanup(patch.stop)
        #: The tokens that the nodes accept.
        self.good = ["old"]

    def answer(self, heard: Heard) -> Reply:
        if heard.headers.get("authorization", "").partition(" ")[2] not in self.good:
            return problem("unauthenticated", 401)
        return healthy(heard)

    @staticmethod
    def renewals(node: Node, token: str) -> int:
        bearer = f"Bearer {token}"
        heard = node.asked("POST", "renew")
        return len([it for it in heard if it.headers.get("authorization") == bearer])

    @patiently(3, 12, 30)
    def test_a_lock_is_kept_when_its_token_is_replaced_and_then_revoked(self, ttl: float) -> None:
        node = self.node(self.answer)
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            self.file("token", "new")
            self.good = ["new"]
            eventually("the new one is used", lambda: self.renewals(node, "new") > 3, lock)
            lock.raise_if_lost()

    @patiently(6, 30)
    def test_a_lock_is_kept_when_the_new_token_comes_after_the_old_one_ended(
        self, ttl: float
    ) -> None:
        node = self.node(self.answer)
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            count, self.good = self.renewals(node, "old"), ["new"]
            eventually("it is refused", lambda: self.renewals(node, "old") > count, lock)
            # As a shell does that writes the output of a command.
            (self.folder / "token").write_text("")
            count = self.renewals(node, "old")
            eventually("it is refused", lambda: self.renewals(node, "old") > count, lock)
            self.file("token", "new")
            eventually("the new one is used", lambda: self.renewals(node, "new") > 3, lock)
            lock.raise_if_lost()

    @patiently(1.5, 6, 24)
    def test_a_new_token_is_used_before_the_old_one_ends(self, ttl: float) -> None:
        self.good = ["old", "new"]
        node = self.node(self.answer)
        with mock.patch.object(_access, "LOOK_SECONDS", 0.1):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                self.file("token", "new")
                eventually("the new one is used", lambda: self.renewals(node, "new"), lock)

    def test_a_new_client_uses_what_the_file_holds_now(self) -> None:
        self.good = ["old", "new"]
        node = self.node(self.answer)
        old = Client(node.endpoint)
        old.inspect("a")
        self.file("token", "new")
        Client(node.endpoint).inspect("a")
        old.inspect("a")
        tokens = [heard.headers["authorization"] for heard in node.heard]
        self.assertEqual(tokens, ["Bearer old", "Bearer new", "Bearer new"])
        self.assertEqual(node.connections, 1)

    def test_a_standby_goes_on_waiting_under_the_same_request_id(self) -> None:
        queued = threading.Event()

        def answer(heard: Heard) -> Reply:
            if heard.headers.get("accept") != "text/event-stream":
                return HELD if heard.path == "/v1/locks/a" else healthy(heard)
            if heard.headers["authorization"] == "Bearer new":
                return events(("granted", lease()))
            queued.set()
            self.file("token", "new")
            revoked = vars(problem("unauthenticated", 401, "unknown"))["body"]
            return events(("queued", PLACE), ("refused", revoked))

        node = self.node(answer)
        self.assertEqual(Client(node.endpoint).lock("a", wait=60).acquire().token, 7)
        waits = [heard.body["request_id"] for heard in node.heard if "wait_ms" in heard.body]
        self.assertEqual((len(waits), len(set(waits))), (2, 1))

    @patiently(1.5, 6, 24)
    def test_a_token_that_is_not_replaced_is_refused_and_named_at_the_loss(
        self, ttl: float
    ) -> None:
        node = self.node(self.answer)
        with self.assertRaisesRegex(LockLost, "acknowledged in time: unauthenticated"):
            with Client(node.endpoint).lock("a", ttl=ttl) as lock:
                self.good = []
                self.assertTrue(lock.lost.wait(30))
        with self.assertRaises(Refused):
            Client(node.endpoint).lock("a", wait=60).acquire()

    def test_a_pipe_is_read_once(self) -> None:
        reading, writing = os.pipe()
        self.addCleanup(os.close, reading)
        os.write(writing, b"old")
        os.close(writing)
        node = self.node(self.answer)
        with mock.patch.dict(os.environ, OARLOCK_TOKEN_FILE=f"/dev/fd/{reading}"):
            client = Client(node.endpoint)
        client.inspect("a")
        self.good = []
        with self.assertRaises(Refused):
            client.inspect("a")


class Certificates(WithFiles):
    """Files with a client certificate and its key."""

    @patiently(3, 12, 30)
    def test_a_lock_is_kept_when_its_certificate_is_renewed(self, ttl: float) -> None:
        node = StrictNode(healthy)
        self.addCleanup(node.stop)
        files = {"cert": self.file("cert", CERTIFICATE), "key": self.file("key", PRIVATE_KEY)}
        found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", node.port))]
        with mock.patch.object(socket, "getaddrinfo", lambda *_, **__: found):
            client = Client(f"nodes.test:{node.port}", ca=CERTIFICATE, **files)
            with client.lock("a", ttl=ttl) as lock:
                self.file("cert", RENEWED_CERTIFICATE)
                self.file("key", RENEWED_KEY)
                node.authority = RENEWED_CERTIFICATE
                replies = iter([CUT])
                node.answer = lambda heard: next(replies, None) or healthy(heard)
                count = len(node.heard)
                eventually("it is renewed", lambda: len(node.heard) > count + 3, lock)
                lock.raise_if_lost()
                self.assertGreater(node.connections, 1)
