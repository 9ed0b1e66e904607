"""The cluster ID: which responses a client uses, and what it reports about the others."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import sys
import traceback
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

from mock_node import (
    TEST_TIMEOUT,
    Handler,
    Node,
    ReceivedRequest,
    Reply,
    eventually,
    problem,
    refusing,
    with_escalation,
)
from test_faults import WithNodes, healthy
from test_host_program import run

from oarlock import (
    AsyncClient,
    Client,
    Refused,
    SettingsError,
    Unreachable,
)
from oarlock._cause import AttemptError
from oarlock._cluster_id import KnownCluster
from oarlock._credentials import CredentialReloader
from oarlock._settings import read_settings

OWN, OTHER, THIRD = "a" * 32, "b" * 32, "c" * 32
REJECTED = f"the node belongs to cluster {OTHER}, but this client uses cluster {OWN}"
ADVICE = "if the cluster was replaced, restart this program"
EXPLAINED = f"{REJECTED}.*; {ADVICE}$"
WRONG_CLUSTER = problem("wrong-cluster", 421)

#: Timeouts of the tests that wait for one to pass, in seconds.
TIMEOUTS = (0.5, 3, 15)


def member(cluster_id: str, handler: Handler = healthy) -> Handler:
    """Responds like a node of a cluster."""

    def respond(request: ReceivedRequest) -> Reply:
        is_accepted = request.headers.get("oarlock-cluster", cluster_id) == cluster_id
        reply = handler(request) if is_accepted else WRONG_CLUSTER
        return replace(reply, headers={"Oarlock-Cluster": cluster_id})

    return respond


def sent_ids(node: Node) -> list[str | None]:
    return [request.headers.get("oarlock-cluster") for request in node.received]


class WithClusters(WithNodes):
    def connected(self, *nodes: Node | str, timeout: float = TEST_TIMEOUT) -> Client:
        """Returns a client that has reached the cluster `OWN` at its first endpoint."""
        endpoints = [getattr(node, "endpoint", node) for node in nodes]
        Client(endpoints, timeout=TEST_TIMEOUT).inspect("a")
        return Client(endpoints, timeout=timeout)


class Table(unittest.TestCase):
    def test_response_is_used_or_rejected_by_the_current_id(self) -> None:
        # The client's ID, the response's two headers, and the ID afterwards.
        for own, node_id, restored_from, expected in (
            (None, "", "", None),
            (None, OWN.upper(), "", OWN),
            (None, "not an ID", "", None),
            (OWN, "", "", OWN),
            (OWN, OWN, THIRD, OWN),
            (OWN, OTHER, OWN, OTHER),
            (OWN, OTHER, f"{THIRD} , {OWN},", OTHER),
            (OWN, OTHER, "", AttemptError),
            (OWN, OTHER, THIRD, AttemptError),
        ):
            cluster = KnownCluster(own)
            headers = {"oarlock-cluster": node_id, "oarlock-restored-from": restored_from}
            if expected is AttemptError:
                self.assertRaisesRegex(expected, REJECTED, cluster.check, "n", headers, False)
                self.assertEqual(cluster.id, own)
            else:
                cluster.check("n", headers, is_rejected=False)
                self.assertEqual(cluster.id, expected)


class Setting(unittest.TestCase):
    @staticmethod
    def read(variable: str, endpoints: str | None = None, cluster: str | None = None) -> str | None:
        variables = {"OARLOCK_CLUSTER": variable}
        settings = read_settings(
            endpoints, None, None, None, None, False, variables, cluster=cluster
        )
        return settings.source.cluster_id

    def test_variable_applies_only_to_endpoints_of_the_environment(self) -> None:
        self.assertEqual(self.read(f'\ufeff "{OWN.upper()}"\r\n'), OWN)
        self.assertIsNone(self.read(" "))
        self.assertIsNone(self.read("invalid", "127.0.0.1:1"))
        self.assertEqual(self.read(OWN, "127.0.0.1:1", OTHER), OTHER)

    def test_error_names_the_setting(self) -> None:
        self.assertRaisesRegex(SettingsError, "^OARLOCK_CLUSTER must be", self.read, OWN[1:])
        self.assertRaisesRegex(SettingsError, "^cluster must be", self.read, "", cluster="prod")


class Rejections(WithClusters):
    def test_other_listener_is_no_other_cluster(self) -> None:
        node = self.node(member(OWN, lambda _: problem("other-listener", 421)))
        self.assertRaisesRegex(Refused, "other-listener", Client(node.endpoint).inspect, "a")

    def test_401_of_another_cluster_reloads_no_credentials(self) -> None:
        first, second = self.node(member(OWN)), self.node(member(OWN))
        client = self.connected(first, second)
        denied = replace(problem("unauthenticated", 401), headers={"Oarlock-Cluster": OTHER})
        first.handler = lambda _: denied
        with mock.patch.object(CredentialReloader, "has_changed") as has_changed:
            client.inspect("a")
        has_changed.assert_not_called()

    @unittest.skipUnless(hasattr(os, "fork"), "this system cannot fork")
    def test_forked_child_inherits_the_id(self) -> None:
        program = (
            "import os, sys; from oarlock import Client\n"
            "Client(sys.argv[1]).inspect('a')\n"
            "if child := os.fork(): sys.exit(os.waitpid(child, 0)[1] != 0)\n"
            "Client(sys.argv[1]).inspect('child')\n"
        )
        node = self.node(member(OWN))
        ended = run(program, node.endpoint)
        self.assertEqual(ended.returncode, 0, ended.stderr)
        self.assertEqual(node.requests("GET", "child")[0].headers["oarlock-cluster"], OWN)


class Replacement(WithClusters):
    """Only another cluster responds."""

    def replaced(self, *others: str, timeout: float = TEST_TIMEOUT) -> tuple[Client, Node]:
        """Returns a client of `OWN`, and its first node, which belongs to `OTHER` by now."""
        node = self.node(member(OWN))
        client = self.connected(node, *others, timeout=timeout)
        node.handler = member(OTHER)
        return client, node

    @with_escalation(*TIMEOUTS)
    def test_every_kind_of_call_names_both_clusters(self, timeout: float) -> None:
        calls = (
            lambda client: client.inspect("a"),
            lambda client: client.status(),
            lambda client: client.watch("a"),
            lambda client: client.lock("a").acquire(),
            lambda client: client.holder("b").acquire("a", 60, wait=0.01),
        )
        for call, others in itertools.product(calls, ([], [refusing(self)])):
            client, node = self.replaced(*others, timeout=timeout)
            self.assertRaisesRegex(Unreachable, EXPLAINED, call, client)
            node.handler = member(OWN)
            Client([node.endpoint, *others], timeout=TEST_TIMEOUT).inspect("a")
            self.assertNotIn(OTHER, sent_ids(node))

    @with_escalation(*TIMEOUTS)
    def test_deadline_of_the_caller_names_both_clusters(self, timeout: float) -> None:
        async def with_timeout(client: AsyncClient) -> None:
            async with asyncio.timeout(timeout):
                await client.inspect("a")

        async def with_wait_for(client: AsyncClient) -> None:
            await asyncio.wait_for(client.lock("a").acquire(), timeout)

        dead = refusing(self)
        _, node = self.replaced(dead)
        client = AsyncClient([node.endpoint, dead], timeout=TEST_TIMEOUT)
        with mock.patch("oarlock._cluster_id.warn") as warn:
            for call in (with_timeout, with_wait_for):
                with self.assertRaises(TimeoutError) as caught:
                    asyncio.run(call(client))
                printed = "".join(traceback.format_exception(caught.exception))
                self.assertIn(f"{REJECTED}; {ADVICE}", printed)
        warn.assert_called_once_with("%s", f"{node.endpoint}: {REJECTED}; {ADVICE}")

    @unittest.skipUnless(hasattr(os, "fork"), "this system cannot fork")
    @with_escalation(*TIMEOUTS)
    def test_forked_child_names_both_clusters(self, timeout: float) -> None:
        program = (
            "import os, sys; from oarlock import Client\n"
            "Client(sys.argv[1]).inspect('parent')\n"
            "if child := os.fork(): sys.exit(os.waitpid(child, 0)[1] != 0)\n"
            "Client(sys.argv[1], timeout=float(sys.argv[2])).inspect('child')\n"
        )
        node = self.node(lambda it: member(OWN if "parent" in it.path else OTHER)(it))
        self.assertRegex(run(program, node.endpoint, str(timeout)).stderr, EXPLAINED)

    def test_call_that_never_gets_a_slot_names_both_clusters(self) -> None:
        self.set(calls_max=lambda: 1)
        client, node = self.replaced(timeout=0.1)
        with ThreadPoolExecutor() as threads:
            threads.submit(Client(node.endpoint, timeout=TEST_TIMEOUT).inspect, "patient")
            eventually("a rejection", lambda: len(node.requests("GET", "patient")) >= 2)
            self.assertRaisesRegex(Unreachable, EXPLAINED, client.inspect, "queued")
            node.handler = member(OWN)
        self.assertEqual(node.requests("GET", "queued"), [])


@unittest.skipUnless(sys.platform == "linux", "this system has one loopback address")
class Names(WithClusters):
    def setUp(self) -> None:
        self.host = f"{uuid.uuid4().hex}.test"
        self.addresses, self.error, self.rotates = ["127.0.0.1"], 0, False

        def look_up(_: str, port: int, *__: object) -> list[tuple[object, ...]]:
            if self.error:
                raise socket.gaierror(self.error, "failed")
            if self.rotates:
                # Like `getaddrinfo`, keep the IP versions apart: the last address stays last.
                self.addresses.insert(-1, self.addresses.pop(0))
            families = [socket.AF_INET6 if ":" in it else socket.AF_INET for it in self.addresses]
            return [
                (family, socket.SOCK_STREAM, 6, "", (address, port))
                for family, address in zip(families, self.addresses, strict=False)
            ]

        patch = mock.patch.object(socket, "getaddrinfo", look_up)
        patch.start()
        self.addCleanup(patch.stop)

    def moved(self, timeout: float) -> tuple[Client, Node]:
        """Returns a client of `OWN` whose name leads to a node of `OTHER` by now."""
        node = self.node(member(OWN))
        client = self.connected(f"{self.host}:{node.port}", timeout=timeout)
        node.handler = member(OTHER)
        return client, node

    def test_rejected_call_reaches_every_address_of_a_rotating_name(self) -> None:
        client, node = self.moved(TEST_TIMEOUT)
        for address, cluster_id in (("127.0.7.2", OTHER), ("127.0.7.3", OTHER), ("127.0.7.4", OWN)):
            self.addCleanup(Node(member(cluster_id), address, node.port).stop)
        self.addresses += ["127.0.7.2", "127.0.7.3", "::ffff:127.0.7.4"]
        self.rotates = True
        client.inspect("a")

    @with_escalation(*TIMEOUTS)
    def test_no_such_name_clears_the_kept_addresses(self, timeout: float) -> None:
        node = self.node(lambda request: replace(healthy(request), then="cut"))
        client = self.connected(f"{self.host}:{node.port}", timeout=timeout)
        self.error = socket.EAI_NONAME
        # A connection that waits too long for its lookup still uses the kept address.
        with self.assertRaisesRegex(Unreachable, f"the DNS lookup of {self.host} failed"):
            eventually("the address is cleared", lambda: not client.inspect("a"))
        self.error = 0
        client.inspect("a")
