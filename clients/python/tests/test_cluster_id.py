"""The cluster ID: its table, the conditions of a change, and what a change ends."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import socket
import sys
import threading
import time
import unittest
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest import mock

from mock_node import (
    CUT,
    HANG,
    TEST_TIMEOUT,
    Handler,
    Node,
    ReceivedRequest,
    Reply,
    events,
    eventually,
    problem,
    refusing,
    with_escalation,
)
from test_faults import HELD, PLACE, WithNodes, healthy
from test_host_program import run

from oarlock import Client, LockHeld, LockLost, Refused, SettingsError, UnknownOutcome, Unreachable
from oarlock._cluster_id import KnownCluster, WrongClusterError
from oarlock._credentials import CredentialReloader
from oarlock._engine import engine
from oarlock._settings import read_settings

OWN, OTHER, THIRD = "a" * 32, "b" * 32, "c" * 32
REJECTED = f"the node belongs to cluster {OTHER}, but this client uses cluster {OWN}"
CHANGED = f"the endpoints now belong to cluster {OTHER}, not to cluster {OWN}"
WRONG_CLUSTER = problem("wrong-cluster", 421)

#: Timeouts for a change of the cluster, in seconds.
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

    def assert_no_change(self, client: Client) -> str:
        """Asserts that a call fails without a change of the cluster, and returns the message."""
        with self.assertRaises(Unreachable) as caught:
            client.inspect("a")
        self.assertNotIn("now belong", str(caught.exception))
        return str(caught.exception)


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
            (OWN, OTHER, "", WrongClusterError),
            (OWN, OTHER, THIRD, WrongClusterError),
        ):
            cluster = KnownCluster(own)
            headers = {"oarlock-cluster": node_id, "oarlock-restored-from": restored_from}
            if expected is WrongClusterError:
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
    def test_first_response_wins_among_concurrent_first_requests(self) -> None:
        may_respond = threading.Event()
        self.addCleanup(may_respond.set)

        def balancer(request: ReceivedRequest) -> Reply:
            if request is not node.received[0]:
                return member(OWN, lambda it: HELD if it.body else healthy(it))(request)
            may_respond.wait(TEST_TIMEOUT)
            return member(OTHER)(request)

        self.set(HEDGE_DELAY=TEST_TIMEOUT, ATTEMPT_SECONDS_MAX=TEST_TIMEOUT)
        node = self.node(balancer)
        client = Client(node.endpoint, timeout=TEST_TIMEOUT)
        with ThreadPoolExecutor() as threads:
            acquiring = threads.submit(client.lock("a").acquire)
            eventually("the first request", lambda: node.received)
            client.inspect("a")
            may_respond.set()
            self.assertRaises(LockHeld, acquiring.result)
        self.assertEqual(sent_ids(node), [None, None, OWN, OWN], "the rejection is confirmed")

    @with_escalation(*TIMEOUTS)
    def test_only_wrong_cluster_shows_that_a_write_was_not_applied(self, timeout: float) -> None:
        def without_header(request: ReceivedRequest) -> Reply:
            return member(OTHER)(replace(request, headers={}))

        for handler, error in ((member(OTHER), Unreachable), (without_header, UnknownOutcome)):
            node = self.node(member(OWN))
            client = self.connected(node, timeout=timeout)
            node.handler = handler
            self.assertRaisesRegex(error, CHANGED, client.lock("a").acquire)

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

    @with_escalation(1, 4, 16)
    def test_lost_lock_names_both_clusters(self, ttl: float) -> None:
        node = self.node(member(OWN))
        lock = self.connected(node, refusing(self)).lock("a", ttl=ttl).acquire()
        node.handler = member(OTHER)
        self.assertTrue(lock.lost.wait(TEST_TIMEOUT))
        self.assertRaisesRegex(LockLost, f"no renewal succeeded.*{REJECTED}", lock.raise_if_lost)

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


class Conditions(WithClusters):
    @with_escalation(*TIMEOUTS)
    def test_every_kind_of_call_changes_the_cluster(self, timeout: float) -> None:
        for call in (
            lambda client: client.inspect("a"),
            lambda client: client.status(),
            lambda client: client.watch("a"),
            lambda client: client.lock("a").acquire(),
            lambda client: client.campaign("a").acquire(),
            lambda client: client.holder("b").acquire("a", 60, wait=math.inf),
        ):
            first, second = self.node(member(OWN)), self.node(member(OTHER))
            client = self.connected(first, second, timeout=timeout)
            first.handler = member(OTHER)
            self.assertRaisesRegex(Unreachable, CHANGED, call, client)
            self.assertNotIn(OTHER, sent_ids(first) + sent_ids(second))
            client.inspect("a")
            self.assertEqual(sent_ids(first)[-1], OTHER)

    @with_escalation(*TIMEOUTS)
    def test_change_to_a_cluster_without_an_id_leaves_no_id(self, timeout: float) -> None:
        node = self.node(member(OWN))
        client = self.connected(node, timeout=timeout)
        node.handler = lambda it: WRONG_CLUSTER if "oarlock-cluster" in it.headers else healthy(it)
        self.assertRaisesRegex(Unreachable, "now belong to another cluster", client.inspect, "a")
        client.inspect("a")

    @with_escalation(*TIMEOUTS)
    def test_any_other_endpoint_prevents_a_change(self, timeout: float) -> None:
        for second in (refusing(self), self.node(lambda _: HANG), self.node(member(THIRD))):
            first = self.node(member(OWN))
            client = self.connected(first, second, timeout=timeout)
            first.handler = member(OTHER)
            self.assertIn(f"but this client uses cluster {OWN}", self.assert_no_change(client))

    @with_escalation(*TIMEOUTS)
    def test_other_result_starts_the_time_again(self, timeout: float) -> None:
        node, replies = self.node(member(OWN)), itertools.cycle([None, CUT])
        client = self.connected(node, timeout=timeout)
        node.handler = lambda request: next(replies, None) or member(OTHER)(request)
        self.assert_no_change(client)

    @with_escalation(2, 6, 20)
    def test_silent_attempt_prevents_a_change(self, timeout: float) -> None:
        self.set(HEDGE_DELAY=0.1)
        node, replies = self.node(member(OWN)), iter([None, HANG])
        client = self.connected(node, timeout=timeout)
        node.handler = lambda request: next(replies, None) or member(OTHER)(request)
        self.assert_no_change(client)

    @with_escalation(*TIMEOUTS)
    def test_client_with_a_given_id_fails_only_the_call(self, timeout: float) -> None:
        node = self.node(member(OWN))
        client = Client(node.endpoint, timeout=timeout, cluster=OWN)
        lock = client.lock("a", ttl=600).acquire()
        node.handler = member(OTHER)
        for _ in range(2):
            self.assertRaisesRegex(Unreachable, CHANGED, client.inspect, "a")
        lock.raise_if_lost()
        self.assertEqual(set(sent_ids(node)), {OWN})

    @with_escalation(*TIMEOUTS)
    def test_client_returns_to_its_given_id_after_a_second_restore(self, timeout: float) -> None:
        def restored_as(cluster_id: str) -> Handler:
            def respond(request: ReceivedRequest) -> Reply:
                if request.headers["oarlock-cluster"] != OWN:
                    return member(cluster_id)(request)
                headers = {"Oarlock-Cluster": cluster_id, "Oarlock-Restored-From": OWN}
                return replace(healthy(request), headers=headers)

            return respond

        node = self.node(restored_as(OTHER))
        client = Client(node.endpoint, timeout=timeout, cluster=OWN)
        client.inspect("a")
        node.handler = restored_as(THIRD)
        self.assertRaisesRegex(Unreachable, f"now belong to cluster {THIRD}", client.inspect, "a")
        client.inspect("a")
        self.assertEqual(sent_ids(node)[-1], OWN)


class SharedStreak(WithClusters):
    """The rejections of concurrent calls."""

    @with_escalation(*TIMEOUTS)
    def test_call_that_never_gets_a_slot_changes_the_cluster(self, timeout: float) -> None:
        self.set(calls_max=lambda: 1)
        node = self.node(member(OWN))
        client = self.connected(node, timeout=timeout)
        node.handler = member(OTHER)
        with ThreadPoolExecutor() as threads:
            threads.submit(Client(node.endpoint, timeout=TEST_TIMEOUT).inspect, "patient")
            eventually("a rejection", lambda: len(node.requests("GET", "patient")) >= 2)
            self.assertRaisesRegex(Unreachable, CHANGED, client.inspect, "queued")
        self.assertEqual(node.requests("GET", "queued"), [])

    @with_escalation(1, 2, 4)
    def test_time_before_the_first_rejection_does_not_count(self, timeout: float) -> None:
        def late(request: ReceivedRequest) -> Reply:
            time.sleep(max(responds_at - time.monotonic(), 0))
            return member(OTHER)(request)

        node = self.node(member(OWN))
        client = self.connected(node, timeout=timeout)
        node.handler, responds_at = late, time.monotonic() + timeout / 2
        self.assert_no_change(client)

    @with_escalation(*TIMEOUTS)
    def test_response_to_another_call_prevents_a_change(self, timeout: float) -> None:
        node = self.node(member(OWN))
        client = self.connected(node, timeout=timeout)
        node.handler = lambda it: member(OWN if "served" in it.path else OTHER)(it)
        with ThreadPoolExecutor() as threads:
            rejected = threads.submit(self.assert_no_change, client)
            eventually("the call ends", lambda: client.inspect("served") and rejected.done())
            rejected.result()


class Change(WithClusters):
    def change_cluster(self, endpoint: str) -> None:
        """Makes calls with growing timeouts, until one has been rejected for long enough."""
        for timeout in TIMEOUTS:
            with self.assertRaises(Unreachable) as raised:
                Client(endpoint, timeout=timeout).inspect("a")
            if CHANGED in str(raised.exception):
                return
        self.fail(raised.exception)

    def test_change_ends_all_that_began_before(self) -> None:
        def busy(request: ReceivedRequest) -> Reply:
            if "watch" in request.path:
                return events(then="hang")
            if "prefix" in request.path:
                return Reply(200, {"locks": [{}], "cursor": "next"})
            if "busy" in request.path:
                return events(("queued", PLACE), then="hang") if "wait_ms" in request.body else HELD
            return HANG if "slow" in request.path else healthy(request)

        self.set(STREAM_IDLE_SECONDS=600, ATTEMPT_SECONDS_MAX=600, HEDGE_DELAY=600)
        node, threads = self.node(member(OWN, busy)), ThreadPoolExecutor(8)
        self.addCleanup(threads.shutdown, wait=False)
        patient = self.connected(node, timeout=2 * TEST_TIMEOUT)
        lock, pages = patient.lock("a", ttl=600).acquire(), patient.list()
        next(pages)
        watch, waiters = patient.watch("a"), engine().waits._local
        self.addCleanup(watch.close)
        with mock.patch("oarlock._waits.waits_max", lambda: 1):
            queued = threads.submit(patient.campaign("busy").acquire)
            eventually("a queued waiter", lambda: len(node.requests("POST", "busy")) == 2)
            local = [threads.submit(patient.campaign("busy").acquire) for _ in range(2)]
            eventually("two local waiters", lambda: sum(map(len, [*waiters.values()])) == 2)
            slow = threads.submit(patient.lock("slow").acquire)
            eventually("a request in flight", lambda: node.requests("POST", "slow"))

            node.handler = member(OTHER)
            self.change_cluster(node.endpoint)
            for call in (queued, slow):
                self.assertRaisesRegex(UnknownOutcome, CHANGED, call.result, TEST_TIMEOUT)
            for call in local:
                self.assertRaisesRegex(Unreachable, CHANGED, call.result, TEST_TIMEOUT)

        self.assertTrue(lock._last.ended.is_set, "the loss is reported at once")
        self.assertRaisesRegex(LockLost, CHANGED, lock.release)
        self.assertRaisesRegex(Unreachable, CHANGED, next, pages)
        for _ in range(2):
            self.assertRaisesRegex(Unreachable, CHANGED, watch.next, TEST_TIMEOUT)
        self.assertEqual(node.requests("DELETE", ""), [])
        self.assertNotIn(OTHER, sent_ids(node))

    @with_escalation(*TIMEOUTS)
    def test_waiter_changes_the_cluster_after_an_outage(self, timeout: float) -> None:
        replies = iter([HELD, events(("queued", PLACE))])

        def emptied(request: ReceivedRequest) -> Reply:
            reply = next(replies, None)
            return member(OWN, lambda _: reply)(request) if reply else member(OTHER)(request)

        node = self.node(emptied)
        lock = Client(node.endpoint, timeout=timeout).lock("a", wait=TEST_TIMEOUT)
        self.assertRaisesRegex(UnknownOutcome, CHANGED, lock.acquire)
        self.assertLess(node.received[-1].at - node.received[0].at, TEST_TIMEOUT / 2)

    @with_escalation(0.3, 1, 3)
    def test_renewal_of_a_long_lease_changes_the_cluster(self, timeout: float) -> None:
        node = self.node(member(OWN))
        lock = self.connected(node, timeout=timeout).lock("a", ttl=15 * timeout).acquire()
        node.handler = member(OTHER)
        self.assertTrue(lock.lost.wait(TEST_TIMEOUT))
        self.assertRaisesRegex(LockLost, CHANGED, lock.raise_if_lost)

    @with_escalation(*TIMEOUTS)
    def test_grant_is_not_returned_after_a_change_during_its_renewal(self, timeout: float) -> None:
        def grant_once(request: ReceivedRequest) -> Reply:
            node.handler = member(OTHER)
            return member(OWN)(replace(request, ttl_ms=request.ttl_ms // 2))

        node = self.node(grant_once)
        lock = Client(node.endpoint, timeout=timeout).lock("a", ttl=600, wait=TEST_TIMEOUT)
        self.assertRaisesRegex(Unreachable, CHANGED, lock.acquire)
        self.assertNotIn(OTHER, sent_ids(node))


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
                for family, address in zip(families, self.addresses)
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

    def add_dead_address(self, address: str, port: int) -> None:
        """Gives the name a first address that refuses connections."""
        self.addresses.insert(0, address)
        # A host without IPv6 cannot bind ::1, and cannot connect to it either.
        with contextlib.suppress(OSError):
            taken = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
            self.addCleanup(taken.close)
            taken.bind((address, port))

    def test_rejected_call_reaches_every_address_of_a_rotating_name(self) -> None:
        client, node = self.moved(TEST_TIMEOUT)
        for address, cluster_id in (("127.0.7.2", OTHER), ("127.0.7.3", OTHER), ("127.0.7.4", OWN)):
            self.addCleanup(Node(member(cluster_id), address, node.port).stop)
        self.addresses += ["127.0.7.2", "127.0.7.3", "::ffff:127.0.7.4"]
        self.rotates = True
        client.inspect("a")

    @with_escalation(*TIMEOUTS)
    def test_kept_address_prevents_a_change(self, timeout: float) -> None:
        client, _ = self.moved(timeout)
        self.error = socket.EAI_AGAIN
        self.assertIn(REJECTED, self.assert_no_change(client))

    @with_escalation(*TIMEOUTS)
    def test_dead_address_prevents_a_change(self, timeout: float) -> None:
        client, node = self.moved(timeout)
        self.add_dead_address("127.0.7.2", node.port)
        self.assert_no_change(client)

    @with_escalation(*TIMEOUTS)
    def test_dead_address_of_another_ip_version_prevents_a_change(self, timeout: float) -> None:
        client, node = self.moved(timeout)
        self.add_dead_address("::ffff:127.0.7.2", node.port)
        self.assert_no_change(client)

    @with_escalation(*TIMEOUTS)
    def test_addresses_of_localhost_count_as_one(self, timeout: float) -> None:
        client, node = self.moved(timeout)
        self.add_dead_address("::1", node.port)
        self.assertRaisesRegex(Unreachable, CHANGED, client.inspect, "a")

    @with_escalation(*TIMEOUTS)
    def test_change_behind_a_proxy_uses_the_lookup_of_the_proxy(self, timeout: float) -> None:
        proxy = self.node(member(OWN))
        client = Client("nodes.test:7", proxy=f"http://{self.host}:{proxy.port}", timeout=timeout)
        client.inspect("a")
        proxy.handler = member(OTHER)
        self.assertRaisesRegex(Unreachable, CHANGED, client.inspect, "a")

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
