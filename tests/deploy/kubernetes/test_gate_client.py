"""Tests the requests of `oarlock gate`: connections, load, and its check of the policies."""

import contextlib
import os
import socket
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from unittest import mock

import plane
import test_gate
from plane import DIRECT, LAB, SERVER, TOKEN, api
from shop import NUMBERS, Gate
from testbed import eventually

# The gate's syncs, and its check of the policies.
CONCURRENCY_MAX = 16 + 1
ADMISSION = "/apis/admissionregistration.k8s.io/v1"
POLICIES = f"{ADMISSION}/validatingadmissionpolicies"
BINDINGS = f"{ADMISSION}/validatingadmissionpolicybindings"
ROLE = "/apis/rbac.authorization.k8s.io/v1/clusterroles/oarlock-gate"


class Proxy(ThreadingHTTPServer):
    """Forwards requests to the API server as its administrator, and records them."""

    request_queue_size = 1024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ProxyHandler)
        self.url = f"https://127.0.0.1:{self.server_port}"
        self.ca_file = LAB / f"proxy-{next(NUMBERS)}.crt"
        self.replace_certificate().rename(self.ca_file)
        self.lock = threading.Lock()
        self.connections: list[socket.socket] = []
        # Connections on which requests get no response.
        self.dropped: list[socket.socket] = []
        self.requests: list[tuple[float, str]] = []
        self.active = 0
        self.active_max = 0
        # If set, the next request for a namespace gets 429, with this Retry-After.
        self.retry_after_s: int | None = None
        self.throttled_at: float | None = None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def replace_certificate(self) -> Path:
        """Serves new connections with a new self-signed certificate, and returns its file."""
        file = LAB / f"proxy-{next(NUMBERS)}.crt"
        plane.run(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=proxy "
            "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE "
            f"-out {file} -keyout {file}.key 2>/dev/null"
        )
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(file, f"{file}.key")
        self.context = context
        return file

    def finish_request(self, request: object, client_address: tuple[str, int]) -> None:
        assert isinstance(request, socket.socket)
        with contextlib.suppress(OSError), self.context.wrap_socket(request, server_side=True) as connection:
            self.connections.append(connection)
            ProxyHandler(connection, client_address, self)

    def close_connections(self) -> None:
        for connection in self.connections:
            with contextlib.suppress(OSError):
                socket.socket.shutdown(connection, socket.SHUT_RDWR)

    def reads(self, namespace: str) -> int:
        line = f"GET /api/v1/namespaces/{namespace}"
        return sum(request == line for _, request in self.requests)

    def wait_for_reads(self, name: str, count: int) -> None:
        wanted = self.reads(name) + count
        eventually(f"the gate reads {name}", lambda: self.reads(name) >= wanted)


class ProxyHandler(BaseHTTPRequestHandler):
    server: Proxy
    protocol_version = "HTTP/1.1"

    def forward(self) -> None:
        proxy = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.connection in proxy.dropped:
            return
        with proxy.lock:
            proxy.requests.append((time.monotonic(), f"{self.command} {self.path}"))
            if proxy.retry_after_s and "/namespaces/" in self.path:
                self.respond(429, b"slow down", f"Retry-After: {proxy.retry_after_s}\r\n")
                proxy.retry_after_s = None
                proxy.throttled_at = proxy.requests[-1][0]
                return
            proxy.active += 1
            proxy.active_max = max(proxy.active_max, proxy.active)
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": self.headers["Content-Type"]}
        request = urllib.request.Request(SERVER + self.path, body or None, headers, method=self.command)
        try:
            response = DIRECT.open(request)
        except urllib.error.HTTPError as error:
            response = error
        with proxy.lock:
            proxy.active -= 1
        with response:
            self.respond(response.status, response.read())

    def respond(self, status: int, body: bytes, headers: str = "") -> None:
        head = f"HTTP/1.1 {status} -\r\n{headers}Content-Length: {len(body)}\r\n\r\n"
        self.wfile.write(head.encode() + body)

    do_GET = do_PATCH = forward


class ProxyTest(test_gate.GateTest):
    def setUp(self) -> None:
        super().setUp()
        self.proxy = Proxy()
        self.addCleanup(self.proxy.server_close)
        self.addCleanup(self.proxy.shutdown)

    def start_gate(self, *mappings: str) -> Gate:
        gate = Gate("shop=prod/shop", *mappings, api_url=self.proxy.url, ca_file=self.proxy.ca_file)
        self.addCleanup(gate.kill)
        gate.wait_until_ready()
        return gate


class Requests(ProxyTest):
    def test_many_namespaces_share_few_connections(self) -> None:
        gate = self.start_gate(*(f"n{number}=prod/{number}" for number in range(60)))
        self.proxy.wait_for_reads("n59", 2)
        self.freeze()
        self.wait_until_frozen()
        files = Path(f"/proc/{gate.process.pid}/fd").iterdir()
        self.assertLess(len(list(files)), 60 + CONCURRENCY_MAX)
        # After a timeout, the gate opens new connections while the proxy is still busy.
        if "timed out" not in gate.log.read_text():
            self.assertLessEqual(self.proxy.active_max, CONCURRENCY_MAX)
            self.assertLess(len(self.proxy.connections), 2 * CONCURRENCY_MAX)

    def test_retry_after_pauses_all_requests(self) -> None:
        gate = self.start_gate("missing=prod/missing")
        self.proxy.retry_after_s = 4
        gate.wait_for_log("responded with 429")
        received_at = time.monotonic()
        self.freeze()
        self.wait_until_frozen()
        assert self.proxy.throttled_at
        resume_at = self.proxy.throttled_at + 4
        early = [line for at, line in self.proxy.requests if received_at < at < resume_at]
        # The other namespace and the check of the policies may each have had a request under way.
        self.assertLessEqual(len(early), 2, early)
        self.assertGreater(time.monotonic(), resume_at)

    def test_proxy_variable_is_ignored(self) -> None:
        variables = {"HTTPS_PROXY": "http://127.0.0.1:9", "NO_PROXY": "", "no_proxy": ""}
        with mock.patch.dict(os.environ, variables):
            gate = Gate("shop=prod/shop")
        self.addCleanup(gate.kill)
        gate.wait_until_ready()


class Recovery(ProxyTest):
    def test_missing_namespace_is_read_more_often_than_others(self) -> None:
        gate = self.start_gate("missing=prod/missing")
        gate.wait_for_log("the gate waits until it is created")
        self.proxy.wait_for_reads("shop", 3)
        self.assertGreater(self.proxy.reads("missing"), self.proxy.reads("shop") + 2)

    def test_rotated_ca_is_used(self) -> None:
        gate = self.start_gate()
        new_ca = self.proxy.replace_certificate()
        self.proxy.close_connections()
        self.freeze()
        gate.wait_for_log("check --kube-url and --kube-ca")
        new_ca.rename(self.proxy.ca_file)
        self.wait_until_frozen()

    def test_silently_dropped_connections_cost_one_timeout(self) -> None:
        # The permission check opens a connection for each namespace.
        self.start_gate(*(f"n{number}=prod/{number}" for number in range(8)))
        self.proxy.dropped = list(self.proxy.connections)
        self.freeze()
        self.wait_until_frozen()
        eventually(
            "the gate has closed all dropped connections",
            lambda: all(connection.fileno() < 0 for connection in self.proxy.dropped),
        )


class Protection(test_gate.GateTest):
    @contextlib.contextmanager
    def changed(self, path: str, edit: Callable[[dict], object] | None) -> Iterator[None]:
        """Edits an object, or without `edit` deletes it, and restores it afterwards."""
        original = api("GET", path)
        original["metadata"] = {key: original["metadata"][key] for key in ["name", "labels", "annotations"]}
        if edit:
            edited = api("GET", path)
            edit(edited)
            api("PUT", path, edited)
        else:
            api("DELETE", path)
        try:
            yield
        finally:
            api("DELETE", path)
            api("POST", path.rpartition("/")[0], original)

    def wait_for_metric(self, gate: Gate, shop: int | None, blog: int | None) -> None:
        expected = [
            f'oarlock_gate_protected{{gated_namespace="{name}"}} {value}'
            for name, value in [("blog", blog), ("shop", shop)]
            if value is not None
        ]

        def samples() -> list[str]:
            lines = gate.request("/metrics")[1].splitlines()
            return [line for line in lines if line.startswith("oarlock_gate_protected")]

        eventually(f"the metrics are {expected}", lambda: samples() == expected)

    def test_missing_policies_are_reported_until_they_return(self) -> None:
        fencing = {"metadata": {"labels": {"oarlock/fencing": "true"}}}
        api("PATCH", "/api/v1/namespaces/shop", fencing)
        gate = self.start_gate("shop=prod/shop", "blog=prod/blog")
        self.wait_for_metric(gate, shop=1, blog=1)
        with self.changed(f"{POLICIES}/oarlock-fencing", None), self.changed(f"{BINDINGS}/oarlock-fencing", None):
            for kind in ["Policy", "PolicyBinding"]:
                gate.wait_for_log(
                    f"namespace shop is not protected: the ValidatingAdmission{kind} oarlock-fencing does not exist"
                )
            self.wait_for_metric(gate, shop=0, blog=1)
        with self.changed(f"{POLICIES}/oarlock-freeze", None):
            gate.wait_for_log(
                "namespaces blog, shop are not protected: the ValidatingAdmissionPolicy oarlock-freeze does not exist"
            )
            self.wait_for_metric(gate, shop=0, blog=0)
            self.assertEqual(gate.request("/readyz")[0], 200)
        self.wait_for_metric(gate, shop=1, blog=1)
        gate.wait_for_log("the admission policies are in force")

    def test_ineffective_bindings_are_reported(self) -> None:
        def only_warn(binding: dict) -> None:
            binding["spec"]["validationActions"] = ["Warn"]

        def forget_blog(binding: dict) -> None:
            selector = binding["spec"]["matchResources"]["namespaceSelector"]
            selector["matchExpressions"][0]["values"].remove("blog")

        with (
            self.changed(f"{BINDINGS}/oarlock-freeze", only_warn),
            self.changed(f"{BINDINGS}/oarlock-freeze-by-name", forget_blog),
        ):
            gate = self.start_gate("shop=prod/shop", "blog=prod/blog")
            gate.wait_for_log("Binding oarlock-freeze does not have the action Deny")
            gate.wait_for_log(
                "namespace blog is not protected: "
                "the ValidatingAdmissionPolicyBinding oarlock-freeze-by-name does not select"
            )
            self.wait_for_metric(gate, shop=0, blog=0)

    def test_gate_without_permission_to_check_keeps_working(self) -> None:
        with self.changed(ROLE, lambda role: role["rules"].pop()):
            gate = self.start_gate("shop=prod/shop", "blog=prod/blog")
            gate.wait_for_log("not permitted to check the admission policies")
            self.freeze()
            self.wait_until_frozen()
            self.wait_for_metric(gate, shop=None, blog=None)
            self.assertEqual(gate.request("/readyz")[0], 200)
            # The gate checks the policies again meanwhile.
            for _ in range(2):
                self.wait_for_poll(gate)
            self.assertEqual(gate.log.read_text().count("not permitted"), 1)
        self.wait_for_metric(gate, shop=1, blog=1)

    def wait_for_poll(self, gate: Gate) -> None:
        synced_at = gate.metric("last_sync_timestamp_seconds")
        eventually("the gate has polled", lambda: gate.metric("last_sync_timestamp_seconds") > synced_at)
