"""The client's validation of names and sizes, compared with that of a real node."""

from __future__ import annotations

import contextlib
import itertools
import json
import pathlib
import unittest
from functools import partial
from unittest import mock

from mock_node import TEST_TIMEOUT
from test_testing import LONG

from oarlock import Claim, Refused, _limits
from oarlock.testing import Cluster, DevCluster, FakeCluster

SHARED_NAMES = pathlib.Path(__file__).parents[3] / "tests/clients/conformance/lock-names.json"

#: Characters at the edges of the node's rules.
EDGES = (
    "\x00\x1f ~\x7f\x85\x9f\xa0\xa1\xac\xad\xae\u034f\u061c\u115e\u115f\u1160\u1680\u17b5\u180a"
    "\u180b\u180f\u2000\u200b\u200f\u2010\u2027\u2028\u202f\u2030\u205f\u206f\u2070\u2800\u3000"
    "\u3164\ufe00\ufe0e\ufeff\uffa0\ufffb\ufffc\U0001bca3\U0001d173\U000e0001\U000e0fff\U000e1000"
)
#: A letter, a digit, a keycap, Arabic letters that join on both sides and on one, a virama, a
#: symbol, a styled symbol, an emoji and a skin tone.
NEIGHBORS = ["", *"a1\u20e3\u0628\u0627\u094d\u2764", "\u2764\ufe0f", *"\U0001f469\U0001f3fb"]

NAMES = [
    *("n" * 512, "n" * 513, "é" * 256, "é" * 256 + "n"),
    *("/a", "a/", "a//b", ".", "a/..", "a/...", "a%2Fb", "a?b#c"),
    *(" a", "a ", "a /b", "a/ b", "a b"),
    *("caf\xe9", "cafe\u0301", "\u212b", "\u0628\u064e\u200c\u0628"),
    *(f"a{character}b" for character in EDGES),
]
#: Python cannot tell which marks are alphabetic, so the client leaves these names to the node.
UNDECIDED_NAMES = {"\u094d\u200c\u20e3", "\u094d\u200c\u094d"}
JOINED_NAMES = sorted(
    set(map("".join, itertools.product(NEIGHBORS, "\u200c\u200d\ufe0f", NEIGHBORS)))
    - UNDECIDED_NAMES
)


def texts(bytes_max: int) -> list[str]:
    """Returns texts at and beyond a limit, and with unusual characters."""
    longest = ["t" * bytes_max, "é" * (bytes_max // 2)]
    return [*longest, *(text + "t" for text in longest), "", " ", "a\nb", "a\x85b", "a\u200bb"]


def calls(cluster: Cluster) -> dict[str, object]:
    """Returns calls at and beyond each limit, by their description."""
    client = cluster.client(timeout=TEST_TIMEOUT)

    def lock(name: str = "a", **options) -> None:
        client.lock(name, ttl=LONG, **options).acquire().release()

    def locks(claim: Claim) -> None:
        client.locks(["b", claim], ttl=LONG).acquire().release()

    def once(name: str, **options) -> None:
        client.once(name, LONG, bool, ttl=LONG, **options)

    def hold(name: str, owner: str) -> None:
        cluster.hold(name, owner)()

    def force_release(name: str = "a", reason: str = "test", token: int = 1) -> None:
        client.force_release(name, reason=reason, token=token)

    def inspect(name: str) -> None:
        client.inspect(name)

    def observe(name: str) -> None:
        client.observe(name).close()

    def watch(**options) -> None:
        client.watch(**options).close()

    def list_locks(prefix: str) -> None:
        list(client.list(prefix))

    found = [partial(lock, name) for name in JOINED_NAMES]
    found += [partial(lock, case["name"]) for case in json.loads(SHARED_NAMES.read_text())]
    for name in NAMES:
        found += [partial(call, name) for call in (lock, inspect, force_release)]
    for name in ("n" * 512, "n" * 513, "a//b", "a\xa0b", "a\nb"):
        found += [partial(call, name) for call in (once, observe, list_locks)]
        found += [partial(locks, Claim(name)), partial(hold, name, "anna")]
        found += [partial(watch, name=name), partial(watch, prefix=name)]
    for owner in texts(256):
        found += [partial(lock, owner=owner), partial(hold, "a", owner)]
    found += [partial(force_release, reason=reason) for reason in texts(1024)]
    found += [partial(force_release, token=token) for token in (-1, 0, 2**53 - 1, 2**53)]
    found += [partial(lock, reason=reason) for reason in texts(4096 - len("reason"))]
    for value in texts(4092):
        found += [partial(lock, metadata={"key": value, "k": ""})]
        found += [partial(once, "b", metadata={"keys": value})]
    for key in [*_limits._RESERVED_KEYS, "oarlock.other"]:
        found += [partial(lock, metadata={key: "v" * 4096})]
    found += [partial(lock, metadata={"key": "v" * 70_000})]
    for limit in (100_000, 100_001, 2**64):
        found += [
            partial(lock, permits=limit, limit=limit),
            partial(locks, Claim("a", limit=limit)),
        ]
    found += [partial(watch, name="a", from_revision=2**64)]
    return {f"{call.func.__name__} {call.args!a} {call.keywords!a}": call for call in found}


def outcome(call) -> tuple[object, ...]:
    """Returns how a call was rejected, or nothing if it succeeded."""
    try:
        call()
    except Refused as error:
        return (
            type(error),
            *(error.problem[key] for key in ("type", "title", "status", "outcome")),
        )
    return ()


class Limits(unittest.TestCase):
    def test_fake_rejects_the_same_input_as_a_node(self) -> None:
        with FakeCluster() as fake:
            actual = {description: outcome(call) for description, call in calls(fake).items()}

        with contextlib.ExitStack() as stack:
            node = stack.enter_context(DevCluster())
            # Only the node may decide, or a check that is too strict would go unnoticed.
            for check in [name for name in vars(_limits) if name.startswith("check_")]:
                stack.enter_context(mock.patch.object(_limits, check))
            expected = {description: outcome(call) for description, call in calls(node).items()}

        differences = [
            f"{description[:100]}: the node gives {expected[description]}, the fake {result}"
            for description, result in actual.items()
            if result != expected[description]
        ]
        self.assertEqual(differences, [], "\n".join(differences))
        self.assertEqual(len(set(expected.values())), 4, "accepted, and three error types")
