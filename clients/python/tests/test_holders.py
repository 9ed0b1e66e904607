"""Named holders: the requests that the client sends, and pipelines against a real cluster."""

from __future__ import annotations

import asyncio
import math
import os
import pwd
import tempfile
import unittest
from collections import Counter
from unittest import mock

from cluster import WithCluster
from mock_node import CUT, Node, Reply, events, lease, problem, with_escalation

from oarlock import (
    AsyncClient,
    Client,
    LockHeld,
    LockLost,
    NotHeld,
    OarlockError,
    Refused,
    Terms,
)

QUEUED = events(("queued", {"lock": "a", "lease_id": "2e" * 16, "position": 1}), then="hang")


class Requests(unittest.TestCase):
    """The requests that a mock node receives."""

    def setUp(self) -> None:
        self.node = Node(lambda _: Reply(200, {**lease(), "released": True}))
        self.addCleanup(self.node.stop)

    def sent(self, variables: dict[str, str], lock: str = "a", **options) -> dict:
        with mock.patch.dict(os.environ, variables):
            with Client(self.node.endpoint).lock(lock, **options):
                body = self.node.requests("POST", "/locks/")[-1].body
        names = ("as", "inside", "inherited", "held", "owner")
        return {name: body[name] for name in names if name in body}

    def test_argument_overrides_its_environment_variable(self) -> None:
        inside = {"as": "run 7", "inside": True}
        both = {"OARLOCK_AS": "run 7\r\n", "OARLOCK_OWNER": "anna"}
        self.assertEqual(self.sent({"OARLOCK_AS": "run 7"}, held=True), {**inside, "held": True})
        self.assertEqual(self.sent(both), {**inside, "inherited": True, "owner": "anna"})
        self.assertEqual(self.sent(both, holder=False), {"owner": "anna"})
        found = self.sent(both, holder="b", owner="ben")
        self.assertEqual(found, {"as": "b", "inside": True, "owner": "ben"})
        self.assertEqual(list(self.sent({"OARLOCK_AS": "", "OARLOCK_OWNER": ""})), ["owner"])

    def test_inherited_name_is_one_request_that_lists_enclosing_leases(self) -> None:
        self.sent({"OARLOCK_AS": "run 7", "OARLOCK_ENCLOSING_LEASES": "1e\n2e"})
        self.assertEqual([it.method for it in self.node.received], ["POST", "DELETE"])
        self.assertEqual(self.node.received[0].body["enclosing"], ["1e", "2e"])

    def test_default_owner_omits_the_user_with_a_fixed_token(self) -> None:
        self.assertRegex(self.sent({"OARLOCK_ACCESS_TOKEN": "oarkey1-a"})["owner"], r"^@.+:\d+$")
        with tempfile.NamedTemporaryFile("w", buffering=1) as file:
            print("oarkey1-a", file=file)
            owner = self.sent({"USER": "anna", "OARLOCK_TOKEN_FILE": file.name})["owner"]
        self.assertRegex(owner, r"^anna@.+:\d+$")

    def test_default_owner_uses_logname(self) -> None:
        owner = self.sent({"USER": "", "USERNAME": "", "LOGNAME": "cron"})["owner"]
        self.assertRegex(owner, r"^cron@")

    def test_default_owner_uses_account_without_variables(self) -> None:
        owner = self.sent({"USER": "", "USERNAME": "", "LOGNAME": ""})["owner"]
        self.assertEqual(owner.partition("@")[0], pwd.getpwuid(os.getuid()).pw_name)

    def test_invalid_holder_arguments_are_rejected_locally(self) -> None:
        client = Client(self.node.endpoint)
        for kind, part, call in [
            (ValueError, "empty", lambda: client.lock("a", holder="")),
            (TypeError, "string", lambda: client.lock("a", holder=True)),
            (ValueError, "OARLOCK_AS", lambda: client.lock("a", held=True)),
            (ValueError, "OARLOCK_AS", client.holder),
            (ValueError, "ttl", lambda: client.holder("b").acquire("a", 367 * 86_400)),
            (ValueError, "ttl", lambda: client.holder("b").renew(ttl=0)),
            (ValueError, "empty", lambda: client.holder("b").release("")),
        ]:
            self.assertRaisesRegex(kind, part, call)
        self.assertEqual(self.node.received, [])

    def test_unlimited_wait_of_a_named_holder_is_one_request(self) -> None:
        self.node.handler = lambda _: events(("granted", lease()))
        grant = Client(self.node.endpoint).holder("b").acquire("a", math.inf, wait=math.inf)
        self.assertEqual(grant, {"lock": "a", "token": 7})
        sent = [(it.body["wait_ms"], it.body["ttl_ms"]) for it in self.node.received]
        self.assertEqual(sent, [(3_660 * 86_400_000, None)])

    def test_new_long_wait_is_rejected_at_a_quota(self) -> None:
        self.node.handler = lambda _: problem("quota-exceeded", 429)
        with self.assertRaises(Refused):
            Client(self.node.endpoint).holder("b").acquire("a", 60, wait=math.inf)

    def test_interrupted_named_acquire_releases_nothing(self) -> None:
        self.node.handler = lambda _: QUEUED
        with self.assertRaises(ZeroDivisionError):
            Client(self.node.endpoint).holder("b").acquire(
                "a", 60, wait=60, on_wait=lambda _: 1 / 0
            )
        self.assertEqual(self.node.requests("DELETE", ""), [])

    def test_release_and_new_ttl_are_retried_with_same_request_id(self) -> None:
        done = Reply(200, {"released": [], "leases": []})
        replies = iter([CUT, problem("timeout", 504, "unknown"), done] * 2)
        self.node.handler = lambda _: next(replies)
        holder = Client(self.node.endpoint, timeout=60).holder("b")
        holder.release()
        holder.renew(ttl=60)
        ids = Counter(request.body["request_id"] for request in self.node.received)
        self.assertEqual(list(ids.values()), [3, 3])

    def test_rejection_lists_holder_names(self) -> None:
        named = [{"owner": owner, "metadata": {"oarlock.as": "b"}} for owner in ("b", "ben")]
        self.node.handler = lambda _: problem("not-held", 409, holders=[*named, {"owner": "c"}])
        with self.assertRaises(NotHeld) as rejected:
            Client(self.node.endpoint).lock("a", holder="d", held=True, wait=60).acquire()
        self.assertEqual(rejected.exception.owners, ["b", "b (ben)", "c"])


class Pipelines(WithCluster):
    """Jobs that share only a holder name, against a real cluster."""

    def setUp(self) -> None:
        super().setUp()
        self.client = Client(self.endpoints, timeout=60)
        self.holder = self.client.holder(f"run {self.name}")

    def test_jobs_share_a_lock_until_the_last_releases_it(self) -> None:
        grant = self.holder.acquire(self.name, 900)
        self.assertEqual(self.holder.acquire(self.name, math.inf, metadata={"job": "2"}), grant)
        with self.client.lock(self.name, holder=self.holder.name, held=True) as lock:
            self.assertEqual(lock.token, grant["token"])
        with self.assertRaises(LockHeld) as rejected:
            self.client.lock(self.name).acquire()
        self.assertEqual(rejected.exception.owners, [self.holder.name])
        self.assertIsNone(self.holder.renew()["ttl_ms"])
        state = self.holder.renew(self.name, ttl=600)
        self.assertEqual((state["ttl_ms"], state["leases"][0]["token"]), (600_000, grant["token"]))
        self.assertEqual([self.holder.release(), self.holder.release()], [[self.name], []])
        self.assertFalse(self.client.inspect(self.name)["held"])

    def test_inherited_name_joins_only_locks_of_its_holder(self) -> None:
        with mock.patch.dict(os.environ, OARLOCK_AS=self.holder.name):
            client = Client(self.endpoints, timeout=60)
        with client.lock(self.name):
            self.assertRaises(LockHeld, client.lock(self.name).acquire)
        grant = client.holder().acquire(self.name, 900)
        with client.locks([self.name, self.name + "/more"]) as locks:
            self.assertEqual(locks.tokens[self.name], grant["token"])

    def test_inherited_name_joins_enclosing_run_but_not_parallel_job(self) -> None:
        with mock.patch.dict(os.environ, OARLOCK_AS=self.holder.name):
            with self.client.lock(self.name, holder=self.holder.name) as outer:
                parallel = Client(self.endpoints, timeout=60)
                self.assertRaises(LockHeld, parallel.lock(self.name).acquire)
                os.environ["OARLOCK_ENCLOSING_LEASES"] = outer.lease_id
                with Client(self.endpoints, timeout=60).lock(self.name) as nested:
                    self.assertEqual(nested.token, outer.token)

    @with_escalation(6, 30, retry_on=OarlockError)
    def test_max_hold_of_holder_ends_joined_lock(self, max_hold: float) -> None:
        self.holder.acquire(self.name, 900, terms=Terms(max_hold=max_hold))
        lock = self.client.lock(self.name, holder=self.holder.name, ttl=max_hold).acquire()
        with self.client.lock(self.name, wait=60):
            self.assertRaises(LockLost, lock.release)

    def test_later_job_detects_an_expired_holder(self) -> None:
        self.holder.acquire(self.name, 900)
        self.holder.renew(ttl=0.1)
        with self.client.lock(self.name, wait=60, owner="ben"):
            self.assertRaises(NotHeld, self.holder.renew)
            with self.assertRaises(NotHeld) as rejected:
                self.client.lock(self.name, holder=self.holder.name, held=True).acquire()
        self.assertEqual(rejected.exception.owners, ["ben"])

    def test_release_by_name_revokes_joined_leases(self) -> None:
        lock = self.client.lock(self.name, holder=self.holder.name, ttl=15).acquire()
        self.holder.release(self.name)
        self.assertTrue(lock.lost.wait(60))
        self.assertRaises(LockLost, lock.release)

    def test_release_by_name_ends_a_wait(self) -> None:
        def give_up(_place) -> None:
            self.holder.release()

        with self.client.lock(self.name):
            with self.assertRaisesRegex(Refused, "released"):
                self.holder.acquire(self.name, 900, wait=60, on_wait=give_up)
            with self.assertRaisesRegex(Refused, "released"):
                self.client.lock(
                    self.name, holder=self.holder.name, wait=60, on_wait=give_up
                ).acquire()

    def test_async_wait_keeps_its_queue_position(self) -> None:
        async def run() -> None:
            client = AsyncClient(self.endpoints, timeout=60)
            holder, places = client.holder(self.holder.name), asyncio.Queue()
            async with client.lock(self.name) as first:
                waits = asyncio.create_task(
                    holder.acquire(self.name, 900, wait=math.inf, on_wait=places.put)
                )
                await places.get()
                later = asyncio.create_task(client.lock(self.name, wait=600).acquire())
                while (await client.inspect(self.name))["queue_length"] < 2:
                    await asyncio.sleep(0.01)
            self.assertGreater((await waits)["token"], first.token)
            self.assertEqual(len((await holder.renew())["leases"]), 1)
            self.assertEqual(await holder.release(), [self.name])
            await (await later).release()

        asyncio.run(run())
