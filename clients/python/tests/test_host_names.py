"""Slow and failing DNS, and host and user names that are not UTF-8."""

from __future__ import annotations

import os
import socket
import sys
import threading
import unittest
import uuid
from unittest import mock

from mock_node import CUT, TEST_TIMEOUT, Node, Reply, eventually, with_escalation
from test_faults import WithNodes, healthy
from test_host_program import run

from oarlock import Client, Unreachable, _resolver


def closes(request) -> Reply:
    """Responds like a healthy node, but makes every request open a new connection."""
    return Reply(**{**vars(healthy(request)), "then": "cut"})


class Lookups(WithNodes):
    def setUp(self) -> None:
        self.first, self.second = (f"{uuid.uuid4().hex}.test" for _ in range(2))
        #: A missing name fails to resolve. The lookup of a name in `hanging` waits for `resume`.
        self.addresses = {self.first: "127.0.0.1", self.second: "127.0.0.1"}
        self.hanging: set[str] = set()
        self.lookups: list[str] = []
        self.resume = resume = threading.Event()
        self.addCleanup(resume.set)

        def look_up(host: str, port: int, *_: object):
            self.lookups.append(host)
            if host in self.hanging:
                resume.wait(TEST_TIMEOUT)
            if host not in self.addresses:
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure")
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.addresses[host], port))]

        patch = mock.patch.object(socket, "getaddrinfo", look_up)
        patch.start()
        self.addCleanup(patch.stop)

    @with_escalation(0.3, 2, 10)
    def test_errors_name_the_lookup(self, timeout: float) -> None:
        self.hanging.add(self.first)
        del self.addresses[self.second]
        for host, text in ((self.first, "has not finished"), (self.second, "failed: Temporary")):
            client = Client(f"{host}:1", timeout=timeout)
            for call in (client.lock("a").acquire, client.status, lambda c=client: c.watch("a")):
                self.assertRaisesRegex(Unreachable, f"the DNS lookup of {host} {text}", call)
        self.assertEqual(self.lookups.count(self.first), 1)

    @with_escalation(0.3, 2, 10)
    def test_result_of_a_lookup_outlives_its_call(self, timeout: float) -> None:
        self.hanging.add(self.first)
        client = Client(f"{self.first}:{self.node().port}", timeout=timeout)
        self.assertRaises(Unreachable, client.inspect, "a")

        # Only the lookup that is already running succeeds.
        with mock.patch.object(socket, "getaddrinfo", side_effect=socket.gaierror):
            self.resume.set()
            client.inspect("a")

    @with_escalation(1.5, 6, 24)
    def test_renewals_use_kept_addresses_while_a_lookup_hangs(self, ttl: float) -> None:
        node = self.node(closes)
        with Client(f"{self.first}:{node.port}").lock("a", ttl=ttl) as lock:
            self.hanging.add(self.first)
            eventually("renewals", lambda: len(node.requests("POST", "renew")) >= 3, lock)

    def test_failover_uses_the_addresses_from_the_first_call(self) -> None:
        first, second = self.node(), self.node()
        client = Client([f"{self.first}:{first.port}", f"{self.second}:{second.port}"])
        client.inspect("a")
        eventually("all names are looked up", lambda: self.second in self.lookups)
        first.handler = lambda _: CUT
        with mock.patch.object(socket, "getaddrinfo", side_effect=socket.gaierror):
            client.inspect("a")

    def test_new_connection_looks_up_endpoints_without_an_address(self) -> None:
        first, second = self.node(closes), self.node()
        address = self.addresses.pop(self.second)
        client = Client([f"{self.first}:{first.port}", f"{self.second}:{second.port}"])
        self.set(HEDGE_DELAY=TEST_TIMEOUT)
        client.inspect("a")

        def has_address() -> bool:
            client.inspect("a")
            return self.second in _resolver._addresses

        eventually("the first lookup", lambda: self.second in self.lookups)
        self.addresses[self.second] = address
        eventually("the second endpoint has an address", has_address)
        first.handler = lambda _: CUT
        self.addresses.clear()
        client.inspect("a")

    @mock.patch("oarlock._connections.CONNECT_SECONDS_MAX", TEST_TIMEOUT)
    def test_hanging_lookup_does_not_delay_another_endpoint(self) -> None:
        self.set(HEDGE_DELAY=TEST_TIMEOUT)
        self.hanging.add(self.first)
        port = self.node().port
        Client([f"{self.first}:{port}", f"{self.second}:{port}"]).inspect("a")

    @unittest.skipUnless(sys.platform == "linux", "this system has one loopback address")
    def test_node_is_found_at_its_new_address(self) -> None:
        old = self.node()
        client = Client(f"{self.first}:{old.port}")
        client.inspect("a")
        new = Node(healthy, "127.0.7.2", old.port)
        self.addCleanup(new.stop)
        old.handler, self.addresses[self.first] = lambda _: CUT, "127.0.7.2"
        client.inspect("a")

    @unittest.skipUnless(hasattr(os, "fork"), "this system cannot fork")
    def test_hanging_lookup_blocks_neither_a_forked_child_nor_the_exit(self) -> None:
        program = (
            "import os, socket, sys, threading; from oarlock import Client\n"
            "client = Client('localhost:' + sys.argv[1])\n"
            "client.inspect('a')\n"
            "socket.getaddrinfo = lambda *_: threading.Event().wait()\n"
            "client.inspect('a')\n"
            "child = os.fork()\n"
            "client.inspect('a')\n"
            "sys.exit(child and os.waitpid(child, 0)[1] != 0)\n"
        )
        ended = run(program, str(self.node(closes).port))
        self.assertEqual(ended.returncode, 0, ended.stderr)


class DefaultOwner(WithNodes):
    def test_bytes_that_are_not_utf8_are_replaced(self) -> None:
        program = (
            "import os, socket, sys; from oarlock import Client\n"
            "os.environ['USER'], socket.gethostname = 'j\\udcfcrg', lambda: 'h\\udcff'\n"
            "with Client(sys.argv[1]).lock('a'): pass\n"
        )
        node = self.node()
        ended = run(program, node.endpoint)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        self.assertRegex(node.received[0].body["owner"], "^j\ufffdrg@h\ufffd:")
