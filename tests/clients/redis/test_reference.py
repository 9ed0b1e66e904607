"""Sends the commands in `reference.txt` to a real Redis and to the cluster, and compares the
replies.

`OARLOCK_REFERENCE` is the address of the real Redis. All keys of both are deleted.
"""

from __future__ import annotations

import hashlib
import os
import random
import re
import shlex
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

import pytest

from conftest import ADDRESSES, TEST_TIMEOUT
from testbed import encode_redis, eventually

HOST, PORT = os.environ["OARLOCK_REFERENCE"].rsplit(":", 1)
REFERENCE = (HOST, int(PORT))
WAYS = ("let", "near", "sorted", "code", "gone", "raw")
CASES = Path(__file__).with_name("reference.txt").read_text().strip().split("\n\n")[2:]


class Connection:
    """A raw RESP connection."""

    def __init__(self, address: tuple[str, int], protocol: int) -> None:
        self.socket = socket.create_connection(address, TEST_TIMEOUT)
        self.replies = self.socket.makefile("rb")
        if protocol == 3:
            assert self.execute(b"HELLO", b"3").startswith(b"%")

    def send(self, *calls: list[bytes]) -> None:
        self.socket.sendall(b"".join(encode_redis(*call) for call in calls))

    def reply(self) -> bytes:
        """Reads one raw reply. Returns empty bytes at the end of the connection."""
        line = self.replies.readline()
        kind = line[:1]
        if kind in (b"$", b"=", b"!") and line != b"$-1\r\n":
            return line + self.replies.read(int(line[1:]) + 2)
        parts = {b"*": 1, b"~": 1, b">": 1, b"%": 2}.get(kind)
        return line + b"".join(self.reply() for _ in range(parts * int(line[1:]) if parts else 0))

    def execute(self, *call: bytes) -> bytes:
        self.send(list(call))
        return self.reply()

    def rest(self, sent: bytes) -> bytes:
        """Sends raw bytes and a final PING. Returns all data up to its reply or the end of the
        connection.
        """
        self.socket.sendall(sent + encode_redis("PING", "the end"))
        received = b""
        while not received.endswith(b"the end\r\n") and (more := self.replies.read1()):
            received += more
        return received

    def close(self) -> None:
        self.replies.close()
        self.socket.close()


def parsed(line: str, texts: dict[str, bytes]) -> list[bytes]:
    """Parses the arguments of a line. `$name` expands to a named string, and `#name` to its
    SHA1.
    """
    parts = []
    for part in shlex.split(line):
        if part[:1] in ("$", "#") and part[1:] in texts:
            text = texts[part[1:]]
            parts.append(text if part[0] == "$" else hashlib.sha1(text).hexdigest().encode())
        else:
            parts.append(part.encode().decode("unicode_escape").encode("latin-1"))
    return parts


def is_same(way: str, one: bytes, other: bytes) -> bool:
    if way == "sorted":
        return sorted(re.split(rb"(?=\$)", one)) == sorted(re.split(rb"(?=\$)", other))
    if way == "code":
        return one[:1] == other[:1] == b"-" and one.split()[0] == other.split()[0]
    if way == "near":
        numbers = re.compile(rb"(?<=:)\d+")
        pairs = zip(numbers.findall(one), numbers.findall(other), strict=False)
        return numbers.sub(b"", one) == numbers.sub(b"", other) and all(
            abs(int(a) - int(b)) <= 0.05 * int(a) for a, b in pairs
        )
    return one == other


def readable(reply: bytes) -> str:
    if reply in (b"$-1\r\n", b"_\r\n"):
        return "nil"
    return reply.decode("latin-1").replace("\r\n", " ").strip()


class Step(NamedTuple):
    """One line of a test case. Without an expected reply, the reply of the real Redis is
    expected.
    """

    line: str
    way: str
    call: list[bytes]
    expected: str


def steps(lines: list[str]) -> Iterator[Step]:
    soon = int(time.time()) + 100
    texts = {"soon": b"%d" % soon, "soon_ms": b"%d" % (soon * 1000)}
    for line in lines:
        text, _, expected = line.partition(" => ")
        call = parsed(text, texts)
        way = call.pop(0).decode() if text.split()[0] in WAYS else ""
        if way == "let":
            texts[call[0].decode()] = call[1]
        else:
            yield Step(text, way, call, expected)


def mismatches(step: Step, wanted: bytes, found: bytes) -> Iterator[str]:
    if step.expected:
        is_right = fnmatchcase(readable(found), step.expected)
    else:
        is_right = is_same(step.way, wanted, found)
    if not is_right:
        yield f"{step.line}\n  expected: {step.expected or readable(wanted)}"
        yield f"  found:    {readable(found)}"


class Pair:
    """One connection to the real Redis and one to the cluster."""

    def __init__(self, protocol: int) -> None:
        self.protocol = protocol
        self.both = [Connection(address, protocol) for address in (REFERENCE, ADDRESSES[0])]

    def close(self) -> None:
        for connection in self.both:
            connection.close()

    def pipeline(self, steps: list[Step]) -> Iterator[str]:
        """Sends the steps as one pipeline."""
        reference, cluster = self.both
        reference.send(*(step.call for step in steps if not step.expected))
        cluster.send(*(step.call for step in steps))
        for step in steps:
            wanted = b"" if step.expected else reference.reply()
            yield from mismatches(step, wanted, cluster.reply())

    def raw(self, step: Step) -> Iterator[str]:
        with closing(Pair(self.protocol)) as pair:
            replies = [connection.rest(step.call[0]) for connection in pair.both]
        return mismatches(step, *replies)

    def wait_until_gone(self, key: bytes) -> None:
        for connection in self.both:
            eventually("the key is gone", lambda send=connection.execute: send(b"EXISTS", key) == b":0\r\n")


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("case", CASES, ids=lambda case: case.splitlines()[0])
def test_replies_match_real_redis(case: str, protocol: int) -> None:
    found: list[str] = []
    waiting: list[Step] = []
    with closing(Pair(protocol)) as pair:
        if " => " in case and b"redis_version:7.0" in pair.both[1].execute(b"INFO"):
            pytest.skip("only the cluster answers so")
        for connection in pair.both:
            connection.execute(b"FLUSHALL")
        for step in steps(case.splitlines()[1:]):
            if step.way not in ("gone", "raw"):
                waiting.append(step)
                if protocol == 3:
                    continue
            found += pair.pipeline(waiting)
            waiting.clear()
            if step.way == "gone":
                pair.wait_until_gone(step.call[0])
            elif step.way == "raw":
                found += pair.raw(step)
        found += pair.pipeline(waiting)
    if found:
        pytest.fail("\n".join(found), pytrace=False)


LONG_VALUES = (
    """
SET k $long NX|GET k|SET k $longest NX|SET k $longest XX EX 100|GET k|EXISTS k|TYPE k|OBJECT ENCODING k|LPUSH k a|SET k a
GET k|SETNX k $long|DEL k|SETNX k $long|GET k|SETEX k 100 $longest|GET k|PERSIST k|GET k|SET k $long EX x|SET k $long FOO
SET k $long EXAT 1|GET k|PSETEX k 100000 $long|GET k|EXPIRE k 0|GET k
""".strip()
    .replace("\n", "|")
    .split("|")
)


@pytest.mark.parametrize("protocol", [2, 3])
def test_replies_for_long_values_match_real_redis(protocol: int) -> None:
    texts = {"long": b"x" * 20_000, "longest": bytes(range(256)) * 4_096}
    with closing(Pair(protocol)) as pair:
        for connection in pair.both:
            connection.execute(b"FLUSHALL")
        for line in LONG_VALUES:
            wanted, found = (connection.execute(*parsed(line, texts)) for connection in pair.both)
            if wanted != found:
                replies = f"expected: {readable(wanted)[:200]}\nfound:    {readable(found)[:200]}"
                pytest.fail(f"{line}\n{replies}", pytrace=False)


#: The arguments of random commands, by their placeholder in CALLS. The sets are small, so that
#: commands collide.
CHOICES = {
    "k": ("a", "b", "c"),
    "t": ("x", "y", "1", "2", "-1", "1.5", "", "a longer text, as long as the name of a worker"),
    "n": ("0", "1", "2", "-1", "-2", "5", "(1", "-inf", "+inf", "x"),
    "i": ("1", "-1", "7", "4611686018427387904", "-9223372036854775808", "1.5", ""),
    "f": ("0.1", "0.2", "-1.5", "3", "1e2", "x"),
    "s": ("1000", "2000", "0", "-1", "x"),
    "e": ("LEFT", "RIGHT"),
}
#: The key `w` always exists, because WATCH does not detect that a missing key was set and deleted
#: again.
CALLS = (
    """
GET k|SET k t|SET k t NX|SET k t XX GET|SET k t EX s|SET k t KEEPTTL|SETNX k t|SETEX k s t|PSETEX k 2000000 t|GETSET k t
MSET k t k t|MSETNX k t k t|MGET k k|GETDEL k|GETEX k|GETEX k EX s|GETEX k PERSIST|STRLEN k|GETRANGE k n n|SUBSTR k n n
INCR k|DECR k|INCRBY k i|DECRBY k i|DEL k k|UNLINK k|EXISTS k k|TYPE k|TTL k|PTTL k|PERSIST k|EXPIRE k s|EXPIRE k 1000 NX
EXPIRE k 2000 XX|PEXPIRE k 1000000|PEXPIREAT k 1
HSET k t t|HSET k t t t t|HMSET k t t|HSETNX k t t|HGET k t|HMGET k t t|HGETALL k|HKEYS k|HVALS k|HEXISTS k t|HLEN k
HSTRLEN k t|HDEL k t t|HINCRBY k t i|HINCRBYFLOAT k t f
RPUSH k t t|LPUSH k t|LPUSHX k t|RPUSHX k t|LPOP k|RPOP k|LPOP k n|RPOP k n|LLEN k|LINDEX k n|LRANGE k n n|LREM k n t
LTRIM k n n|LMOVE k k e e|RPOPLPUSH k k|BLPOP k k 0.01|BRPOP k 0.01|BLMOVE k k e e 0.01|BRPOPLPUSH k k 0.01
SADD k t t|SREM k t t|SISMEMBER k t|SMISMEMBER k t t|SMEMBERS k|SCARD k
ZADD k n t|ZADD k n t n t|ZADD k NX n t|ZADD k GT CH n t|ZADD k LT n t|ZADD k XX INCR n t|ZINCRBY k n t|ZREM k t t|ZCARD k
ZSCORE k t|ZMSCORE k t t|ZRANK k t|ZREVRANK k t|ZCOUNT k n n|ZRANGE k n n|ZRANGE k n n WITHSCORES|ZRANGE k n n BYSCORE REV
ZRANGE k n n BYSCORE LIMIT n n|ZREVRANGE k n n|ZRANGEBYSCORE k n n WITHSCORES|ZREVRANGEBYSCORE k n n|ZPOPMIN k|ZPOPMAX k n
ZREMRANGEBYSCORE k n n|ZREMRANGEBYRANK k n n
MULTI|MULTI|MULTI|MULTI|EXEC|EXEC|EXEC|EXEC|EXEC|EXEC|DISCARD|WATCH w|WATCH w|UNWATCH|SET w t|SET w t|INCR w
""".strip()
    .replace("\n", "|")
    .split("|")
)
#: Commands whose replies have no defined order or contain a time.
LOOSE = {b"HGETALL", b"HKEYS", b"HVALS", b"SMEMBERS", b"TTL", b"PTTL"}
IN_SCRIPT = [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"]
#: OARLOCK_SEEDS selects one seed, or a range that excludes its end.
FIRST_SEED, _, SEEDS_END = os.environ.get("OARLOCK_SEEDS", "1..5").partition("..")
SEEDS = range(int(FIRST_SEED), int(SEEDS_END or int(FIRST_SEED) + 1))


def random_call(rng: random.Random) -> list[bytes]:
    words = rng.choice(CALLS).split()
    call = [(rng.choice(CHOICES[it]) if it in CHOICES else it).encode() for it in words]
    is_on_keys = len(call) > 1 and call[0] != b"WATCH"
    return IN_SCRIPT + call if is_on_keys and rng.random() < 0.1 else call


def in_order(reply: bytes) -> bytes:
    """Sorts the lines of a reply. Numbers sort by value, because a TTL may be 1000 in one reply and
    999 in the other.
    """

    def key(line: bytes) -> tuple[int, bytes]:
        return (int(line[1:]), b"") if re.fullmatch(rb":\d+", line) else (-1, line)

    return b"\n".join(sorted(reply.split(b"\r\n"), key=key))


def are_alike(calls: list[list[bytes]], wanted: bytes, found: bytes) -> bool:
    """Compares the replies to the last command, which may be the EXEC of the preceding ones."""
    if wanted == found or not any(LOOSE.intersection(call) for call in calls):
        return wanted == found
    return is_same("near", in_order(wanted), in_order(found))


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("seed", SEEDS)
def test_replies_to_random_commands_match_real_redis(seed: int, protocol: int) -> None:
    """Two clients send single commands and pipelines in random order."""
    rng = random.Random(seed)
    with closing(Pair(protocol)) as one, closing(Pair(protocol)) as other:
        for connection in one.both:
            connection.execute(b"FLUSHALL")
            connection.execute(b"SET", b"w", b"0")
        history: list[str] = []
        since_multi: dict[Pair, list[list[bytes]]] = {one: [], other: []}
        for _ in range(300):
            pair = rng.choice((one, other))
            calls = [random_call(rng) for _ in range(rng.choice((1, 1, 1, 2, 5)))]
            for connection in pair.both:
                connection.send(*calls)
            for call in calls:
                name = "one: " if pair is one else "other: "
                history.append(name + shlex.join(part.decode() for part in call))
                since_multi[pair].append(call)
                wanted, found = (connection.reply() for connection in pair.both)
                if not are_alike(since_multi[pair], wanted, found):
                    pytest.fail(
                        "\n".join(history[-20:])
                        + f"\nexpected: {readable(wanted)}\nfound:    {readable(found)}\n"
                        + f"repeat: OARLOCK_SEEDS={seed} tests/clients/redis.sh reference",
                        pytrace=False,
                    )
                if wanted != b"+QUEUED\r\n" and call != [b"MULTI"]:
                    since_multi[pair].clear()


@pytest.mark.parametrize("protocol", [2, 3])
def test_hello_and_info_have_the_fields_that_clients_read(protocol: int) -> None:
    with closing(Connection(ADDRESSES[0], protocol)) as cluster:
        hello = readable(cluster.execute(b"HELLO", b"%d" % protocol))
        for field in (
            "$6 server $5 redis",
            "$7 version $",
            f"$5 proto :{protocol}",
            "$2 id :",
            "$4 mode $10 standalone",
            "$4 role $6 master",
            "$7 modules *0",
        ):
            assert field in hello
        everything = cluster.execute(b"INFO")
        for section, field in (
            (b"server", b"redis_version:"),
            (b"server", b"redis_mode:standalone"),
            (b"persistence", b"loading:0"),
            (b"replication", b"role:master"),
        ):
            for text in (everything, cluster.execute(b"INFO", section)):
                assert b"\r\n" + field in text
        assert cluster.execute(b"CLIENT", b"ID").startswith(b":")
        assert cluster.execute(b"COMMAND").startswith(b"*")
        assert cluster.execute(b"COMMAND", b"COUNT").startswith(b":")
        # An interactive redis-cli sends this, and tolerates an error.
        assert cluster.execute(b"COMMAND", b"DOCS")[:1] in b"*%-"
