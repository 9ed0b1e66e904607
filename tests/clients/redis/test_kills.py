"""The leader is killed again and again while clients of redis-py take turns at a resource, count and pass on items."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from conftest import eventually
from redis.backoff import NoBackoff
from redis.exceptions import BusyLoadingError, LockError, RedisError
from redis.retry import Retry

#: The long form kills at this pace, the short one as soon as all clients work.
KILL_EVERY = 10.0
KILLS = int(os.environ.get("OARLOCK_REDIS_KILLS", "0"))
CLIENTS = 16
BOOKKEEPERS = 6
#: A lock is lost after so many seconds, and no call may take longer.
TIMEOUT = 8.0


class Cluster:
    """Three nodes, each a process that this test kills and starts again."""

    def __init__(self, directory: Path, port: int) -> None:
        self.ports = {node: port + 10 * (node - 1) for node in (1, 2, 3)}
        self._directory = directory
        self._processes = {node: self._start(node) for node in self.ports}
        for node in self.ports:
            eventually(lambda node=node: self._ask(node, "/readyz"))

    def _start(self, node: int) -> subprocess.Popen[bytes]:
        members = ", ".join(
            f'{{ id = {id}, api_address = "127.0.0.1:{port}", peer_address = "127.0.0.1:{port + 1}" }}'
            for id, port in self.ports.items()
        )
        port = self.ports[node]
        config = self._directory / f"node{node}.toml"
        config.write_text(
            f'node_id = {node}\ndata_dir = "{self._directory}/node{node}"\n'
            f'api_address = "127.0.0.1:{port}"\npeer_address = "127.0.0.1:{port + 1}"\n'
            f'redis_address = "127.0.0.1:{port + 2}"\nmembers = [{members}]\n'
        )
        with (self._directory / f"node{node}.log").open("ab") as log:
            return subprocess.Popen(
                [os.environ["OARLOCK_BIN"], "serve", "--config", config], stderr=log
            )

    def _ask(self, node: int, path: str) -> bytes | None:
        try:
            with urllib.request.urlopen(
                f"http://127.0.0.1:{self.ports[node]}{path}", timeout=TIMEOUT
            ) as answer:
                return answer.read()
        except OSError:
            return None

    def leader(self) -> int:
        for node in itertools.cycle(self.ports):
            answer = self._ask(node, "/v1/cluster")
            leader = answer and json.loads(answer)["leader_id"]
            if leader:
                return leader
        raise AssertionError

    def kill(self, node: int) -> None:
        self._processes[node].kill()
        self._processes[node].wait()

    def restart(self, node: int) -> None:
        self._processes[node] = self._start(node)
        eventually(lambda: self._ask(node, "/readyz"))

    def stop(self) -> None:
        for node in self.ports:
            self.kill(node)


class Resource:
    """Notices two holders at once, and a token that does not grow."""

    def __init__(self) -> None:
        self._alone = threading.Lock()
        self._last_token = 0
        self.turns = 0

    def use(self, token: int) -> None:
        assert self._alone.acquire(blocking=False), "two clients hold the lock"
        assert token > self._last_token, f"token {token} after {self._last_token}"
        self._last_token = token
        time.sleep(0.001)
        self.turns += 1
        self._alone.release()


class Client:
    """Takes turns until it is told to stop. It goes to the next node when a call fails."""

    def __init__(self, ports: list[int], number: int) -> None:
        connect = [
            redis.Redis("127.0.0.1", port, socket_timeout=TIMEOUT, socket_connect_timeout=TIMEOUT)
            for port in ports
        ]
        self._nodes = itertools.cycle(connect[number % 3 :] + connect[: number % 3])
        self.turns = 0
        self.slowest = 0.0

    def run(self, resource: Resource, stop: threading.Event) -> None:
        while not stop.is_set():
            try:
                self._take_a_turn(next(self._nodes), resource)
            except (RedisError, LockError) as error:
                assert not isinstance(error, redis.TimeoutError), "a call hangs"

    def _take_a_turn(self, node: redis.Redis, resource: Resource) -> None:
        lock = node.lock("resource", timeout=TIMEOUT, sleep=0.02, blocking_timeout=1)
        began = time.monotonic()
        if not lock.acquire():
            return
        token = int(node.execute_command("OARLOCK.TOKEN", "resource"))
        took = time.monotonic() - began
        self.slowest = max(self.slowest, took)
        if took < TIMEOUT / 2:
            resource.use(token)
            self.turns += 1
        lock.release()


class Books:
    """What was changed for certain, and what perhaps: its answer was lost, or was `the outcome is unknown`."""

    def __init__(self) -> None:
        self.certain: Counter[str] = Counter()
        self.perhaps: Counter[str] = Counter()
        self.taken: list[bytes] = []


class Bookkeeper:
    """Changes counters and a list in several ways, and notes each change in books of its own."""

    WAYS = ("incr", "script", "transaction", "push", "pop")

    def __init__(self, ports: list[int], number: int) -> None:
        # The client must not repeat a call: the first one may be done.
        settings = {"socket_timeout": TIMEOUT, "retry": Retry(NoBackoff(), 0)}
        nodes = [redis.Redis("127.0.0.1", port, **settings) for port in ports]
        self._nodes = itertools.cycle(nodes[number % 3 :] + nodes[: number % 3])
        self._number = number
        self.books = Books()

    def run(self, stop: threading.Event) -> None:
        node = next(self._nodes)
        for turn, way in enumerate(itertools.cycle(self.WAYS)):
            if stop.is_set():
                return
            item = f"{self._number}-{turn}"
            entry = item if way == "push" else way
            try:
                self._change(node, way, item)
                self.books.certain[entry] += 1
            except BusyLoadingError:
                node = next(self._nodes)
            except RedisError as error:
                assert isinstance(error, redis.ConnectionError) or "outcome is unknown" in str(error)
                self.books.perhaps[entry] += 1
                node = next(self._nodes)

    def _change(self, node: redis.Redis, way: str, item: str) -> None:
        if way == "incr":
            node.incr("incr")
        elif way == "script":
            node.eval("return redis.call('incr', KEYS[1])", 1, "script")
        elif way == "transaction":
            node.pipeline().incr("transaction").hincrby("fields", "n", 1).execute()
        elif way == "push":
            node.rpush("items", item)
        elif taken := node.blpop(["items"], timeout=1):
            self.books.taken.append(taken[1])


def check(all_books: list[Books], node: redis.Redis) -> None:
    """No change is lost, and none is done twice."""
    certain = sum((books.certain for books in all_books), Counter())
    perhaps = sum((books.perhaps for books in all_books), Counter())
    for counter in ("incr", "script", "transaction"):
        count = int(node.get(counter) or 0)
        assert certain[counter] <= count <= certain[counter] + perhaps[counter], counter
    assert node.get("transaction") == node.hget("fields", "n"), "half a transaction"
    found = [item.decode() for books in all_books for item in books.taken]
    found += [item.decode() for item in node.lrange("items", 0, -1)]
    assert len(found) == len(set(found)), "an item was taken twice"
    pushed = {item for item in certain if "-" in item}
    assert set(found) <= pushed | set(perhaps)
    assert len(pushed - set(found)) <= perhaps["pop"], "items are lost"
    print(f"{certain.total()} changes, and {perhaps.total()} of unknown outcome")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, int(os.environ["OARLOCK_KILLS_PORT"]))
    yield cluster
    cluster.stop()


def test_no_two_clients_hold_a_lock_while_leaders_are_killed(cluster: Cluster) -> None:
    resource, stop = Resource(), threading.Event()
    ports = [port + 2 for port in cluster.ports.values()]
    clients = [Client(ports, number) for number in range(CLIENTS)]
    bookkeepers = [Bookkeeper(ports, number) for number in range(BOOKKEEPERS)]

    def one_failed() -> bool:
        return any(run.done() for run in runs)

    def all_go_on() -> None:
        before = resource.turns
        eventually(lambda: resource.turns > before + CLIENTS or one_failed())

    with ThreadPoolExecutor(CLIENTS + BOOKKEEPERS) as threads:
        runs = [threads.submit(client.run, resource, stop) for client in clients]
        runs += [threads.submit(bookkeeper.run, stop) for bookkeeper in bookkeepers]
        try:
            for _ in range(KILLS or 2):
                all_go_on()
                if KILLS:
                    time.sleep(KILL_EVERY)
                leader = cluster.leader()
                cluster.kill(leader)
                all_go_on()
                cluster.restart(leader)
            all_go_on()
            # Clients that poll get the lock in no order, so no number of turns includes them all.
            for client in clients:
                eventually(lambda client=client: client.turns or one_failed())
        finally:
            stop.set()
        for run in runs:
            run.result()
    check([bookkeeper.books for bookkeeper in bookkeepers], redis.Redis("127.0.0.1", ports[0]))
    slowest = max(client.slowest for client in clients)
    print(f"{resource.turns} turns, the slowest way to a lock took {slowest:.2f} s")
