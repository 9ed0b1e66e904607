"""Load balancers, path prefixes, proxies and the system's trust store."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import tempfile
import threading
from traceback import format_exception
from unittest import mock

from mock_node import (
    HANG,
    TEST_TIMEOUT,
    Node,
    ReceivedRequest,
    Reply,
    events,
    eventually,
    with_escalation,
)
from test_faults import WithNodes, healthy
from test_settings import CERTIFICATE, PRIVATE_KEY

from oarlock import AsyncClient, Client, SettingsError, UnknownOutcome, Unreachable, _pem
from oarlock._waits import calls_max

#: `anna:p@ss`, as in a URL and as in a header.
USER, AUTHORIZATION = "anna:p%40ss", "Basic YW5uYTpwQHNz"


class ForgetfulNode(Node):
    """After `forget`, existing connections stay open but get no response."""

    def __init__(self, burst: int) -> None:
        self._burst = threading.Barrier(burst, timeout=TEST_TIMEOUT)
        self._forgotten: set[threading.Thread] = set()
        self._serving: set[threading.Thread] = set()
        super().__init__(self._handle)

    def forget(self) -> None:
        self._forgotten = set(self._serving)

    def _handle(self, request: ReceivedRequest) -> Reply:
        self._serving.add(threading.current_thread())
        if request.method == "GET":
            self._burst.wait()
        return HANG if threading.current_thread() in self._forgotten else healthy(request)


def fill_pool(endpoints: list[str], count: int) -> None:
    async def burst() -> None:
        client = AsyncClient(endpoints, timeout=TEST_TIMEOUT)
        await asyncio.gather(*(client.inspect("a") for _ in range(count)))

    asyncio.run(burst())


class DeadConnections(WithNodes):
    def forgetful(self) -> ForgetfulNode:
        node = ForgetfulNode(12)
        self.addCleanup(node.stop)
        fill_pool([node.endpoint], 12)
        return node

    @with_escalation(1, 4, 16)
    def test_lock_survives_dropped_connections(self, ttl: float) -> None:
        node = self.forgetful()
        with Client(node.endpoint).lock("a", ttl=ttl) as lock:
            node.forget()
            eventually("four renewals", lambda: len(node.requests("POST", "renew")) >= 4, lock)

    @with_escalation(0.5, 4, 16)
    def test_call_with_a_short_timeout_survives_dropped_connections(self, timeout: float) -> None:
        node = self.forgetful()
        node.forget()
        with Client(node.endpoint, timeout=timeout).lock("a"):
            pass
        self.assertEqual(len(node.requests("DELETE", "")), 1, "no dead connection is left")

    def test_release_does_not_wait_behind_other_requests(self) -> None:
        self.set(HEDGE_DELAY=TEST_TIMEOUT)
        respond = threading.Event()
        self.addCleanup(respond.set)

        def handler(request: ReceivedRequest) -> Reply:
            if request.method == "GET":
                respond.wait(TEST_TIMEOUT)
            return healthy(request)

        node = self.node(handler)
        lock = Client(node.endpoint, timeout=TEST_TIMEOUT).lock("a", ttl=600).acquire()
        reads = threading.Thread(target=fill_pool, args=[[node.endpoint], calls_max() + 5])
        reads.start()
        eventually("all slots are in use", lambda: len(node.requests("GET", "")) >= calls_max())
        lock.release()
        self.assertEqual((len(node.requests("DELETE", "")), reads.is_alive()), (1, True))
        respond.set()
        reads.join()


class GatewayErrors(WithNodes):
    """Responses that are not from a node, after a node has responded."""

    PAGES = (
        *(Reply(status, "<html>", "text/html") for status in (200, 302, 401, 403, 404, 407, 429)),
        Reply(200, {"status": "ok"}),
    )

    def test_call_is_retried(self) -> None:
        self.set(BACKOFF_MAX=0.01)
        node, pages = self.node(), iter(self.PAGES)
        client = Client(node.endpoint, timeout=TEST_TIMEOUT)
        client.inspect("a")
        node.handler = lambda request: next(pages, None) or healthy(request)
        client.lock("a").acquire()
        self.assertEqual(len({it.body["request_id"] for it in node.received[1:]}), 1)

    def test_watch_is_retried(self) -> None:
        self.set(BACKOFF_MAX=0.01)
        node, pages = self.node(), iter(self.PAGES)
        client = Client(node.endpoint, timeout=TEST_TIMEOUT)
        client.inspect("a")
        node.handler = lambda _: next(pages, events(then="hang"))
        client.watch("a").close()

    @with_escalation(0.2, 2, 10)
    def test_outcome_of_a_write_is_unknown(self, timeout: float) -> None:
        node = self.node()
        client = Client(node.endpoint, timeout=timeout)
        client.inspect("a")
        for page in self.PAGES:
            node.handler = lambda _, page=page: page
            self.assertRaises(UnknownOutcome, client.lock("a").acquire)


class TunnelingProxy(Node):
    """Accepts `CONNECT`, and then acts as a node with a certificate for `nodes.test`."""

    def _serve(self, connection: socket.socket) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        _pem.load_chain(context, CERTIFICATE, PRIVATE_KEY)
        with contextlib.suppress(OSError, ValueError):
            with connection.makefile("rb") as file:
                self.received.append(self._read(file))
            connection.sendall(b"HTTP/1.0 200 Connection established\r\n\r\n")
            super()._serve(context.wrap_socket(connection, server_side=True))


class Routes(WithNodes):
    def test_path_prefix_precedes_every_path(self) -> None:
        node = self.node()
        with mock.patch.dict(os.environ, HTTP_PROXY=f"http://{self.node().endpoint}"):
            with Client(f"http://{node.endpoint}/a/b/").lock("c"):
                pass
        paths = [request.path for request in node.received]
        self.assertEqual(paths, ["/a/b/v1/locks/c", f"/a/b/v1/leases/{'1e' * 16}"])

    def test_plaintext_requests_reach_the_proxy_in_absolute_form(self) -> None:
        proxy = self.node()
        with mock.patch.dict(os.environ, OARLOCK_PROXY=f"http://{USER}@{proxy.endpoint}/"):
            Client("http://nodes.test:7/locks").inspect("a")
        (request,) = proxy.received
        self.assertEqual(request.path, "http://nodes.test:7/locks/v1/locks/a")
        self.assertEqual(request.headers["host"], "nodes.test:7")
        self.assertEqual(request.headers["proxy-authorization"], AUTHORIZATION)

    def test_tls_uses_a_tunnel_and_the_system_trust_store(self) -> None:
        proxy = TunnelingProxy(healthy)
        self.addCleanup(proxy.stop)
        settings = {"token": "secret", "proxy": f"http://{USER}@{proxy.endpoint}"}
        with tempfile.NamedTemporaryFile("w", buffering=1) as store:
            store.write(CERTIFICATE)
            with mock.patch.dict(os.environ, SSL_CERT_FILE=store.name):
                Client("https://nodes.test", timeout=TEST_TIMEOUT, **settings).inspect("a")
        tunnel, request = proxy.received
        self.assertEqual((tunnel.method, tunnel.path), ("CONNECT", "nodes.test:443"))
        self.assertEqual(tunnel.headers["proxy-authorization"], AUTHORIZATION)
        self.assertNotIn("authorization", tunnel.headers)
        self.assertEqual((request.path, request.headers["host"]), ("/v1/locks/a", "nodes.test"))
        self.assertNotIn("proxy-authorization", request.headers)

    @with_escalation(1, 4, 16)
    def test_system_trust_store_rejects_an_unknown_ca(self, timeout: float) -> None:
        proxy = TunnelingProxy(healthy)
        self.addCleanup(proxy.stop)
        client = Client("https://nodes.test", proxy=f"http://{proxy.endpoint}", timeout=timeout)
        self.assertRaisesRegex(Unreachable, "verification failed", client.inspect, "a")

    def test_access_token_does_not_pass_a_proxy_in_plaintext(self) -> None:
        proxy = self.node()
        settings = {"token": "secret", "proxy": f"http://{proxy.endpoint}"}
        self.assertRaises(SettingsError, Client("nodes.test:7", **settings).inspect, "a")
        # The endpoint is on loopback, but the proxy counts as another host.
        with mock.patch("oarlock._dial.is_loopback", lambda host: host == "127.0.0.9"):
            self.assertRaises(SettingsError, Client("127.0.0.9:7", **settings).inspect, "a")
        self.assertEqual(proxy.connections, 0)

    def test_tunnel_denied_with_401_reports_the_proxy_password(self) -> None:
        proxy = self.node(lambda _: Reply(401, "", "text/plain"))
        url = f"http://{USER}@{proxy.endpoint}"
        client = Client("https://nodes.test", proxy=url, timeout=TEST_TIMEOUT)
        self.assertRaisesRegex(Unreachable, "user and password", client.inspect, "a")

    def test_errors_do_not_contain_proxy_credentials(self) -> None:
        proxy = self.node(lambda request: Reply(407, str(request.headers), "text/plain"))
        for endpoint, url, kind, part in (
            ("http://nodes.test", f"http://{USER}@{proxy.endpoint}", Unreachable, "status 407"),
            ("https://nodes.test", f"http://{USER}@{proxy.endpoint}", Unreachable, "status 407"),
            ("nodes.test:7", f"socks5://{USER}@{proxy.endpoint}", SettingsError, "proxy URL"),
            ("nodes.test:7", f"http://{USER}", SettingsError, "proxy URL"),
        ):
            with self.assertRaisesRegex(kind, part) as caught:
                Client(endpoint, proxy=url, timeout=TEST_TIMEOUT).inspect("a")
            shown = "".join(format_exception(None, caught.exception, None))
            self.assertNotRegex(shown, "p%40ss|p@ss|YW5u")
