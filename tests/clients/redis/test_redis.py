"""redis-py: all features of `redis.lock.Lock` and its asyncio variant."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis.asyncio
from redis.exceptions import LockError, LockNotOwnedError

import redis
from conftest import ADDRESSES, HOST, PORT

MAJOR = int(redis.__version__.split(".")[0])
# Versions before 5 support only RESP2, and do not accept the argument.
PROTOCOLS = [{"protocol": 2}, {"protocol": 3}] if MAJOR >= 5 else [{}]


@pytest.fixture(params=PROTOCOLS, ids=str)
def client(request: pytest.FixtureRequest) -> Iterator[redis.Redis]:
    with redis.Redis(HOST, PORT, **request.param) as client:
        yield client


def test_only_one_client_holds_a_lock(client: redis.Redis, name: str) -> None:
    first, second = client.lock(name, timeout=60), client.lock(name, timeout=60)
    assert first.acquire(blocking=False)
    assert not second.acquire(blocking=False)
    assert not second.acquire(blocking_timeout=0.25)
    assert (first.owned(), second.owned()) == (True, False)
    assert first.locked() and second.locked()
    first.release()
    assert not first.locked()
    assert second.acquire(blocking=False)


def test_blocked_client_gets_the_lock_after_its_release(client: redis.Redis, name: str) -> None:
    first = client.lock(name, timeout=60)
    second = client.lock(name, timeout=60, sleep=0.01, thread_local=False)
    assert first.acquire()
    with ThreadPoolExecutor() as threads:
        waits = threads.submit(second.acquire)
        with pytest.raises(TimeoutError):
            waits.result(timeout=0.1)
        first.release()
        assert waits.result()
    assert second.owned()


def test_lock_without_timeout_does_not_expire(client: redis.Redis, name: str) -> None:
    lock = client.lock(name)
    assert lock.acquire()
    assert client.ttl(name) == -1
    with pytest.raises(LockError, match="no timeout"):
        lock.extend(10)
    lock.release()
    assert client.ttl(name) == -2


def test_extend_adds_or_replaces_time_and_reacquire_resets_it(client: redis.Redis, name: str) -> None:
    lock = client.lock(name, timeout=100)
    assert lock.acquire()
    assert lock.extend(200)
    assert 290_000 < client.pttl(name) <= 300_000
    assert lock.extend(50, replace_ttl=True)
    assert 40_000 < client.pttl(name) <= 50_000
    assert lock.extend(0.5)
    assert lock.reacquire()
    assert 90_000 < client.pttl(name) <= 100_000


def test_non_owner_cannot_extend_or_release(client: redis.Redis, name: str) -> None:
    holder, other = client.lock(name, timeout=60), client.lock(name, timeout=60)
    assert holder.acquire(token="holder")
    for call in (other.reacquire, lambda: other.extend(10), other.release):
        other.local.token = b"stranger"
        with pytest.raises(LockNotOwnedError):
            call()
    assert client.get(name) == b"holder"
    assert client.pttl(name) > 50_000


def test_expired_lock_is_free_and_its_holder_sees_the_loss(client: redis.Redis, name: str) -> None:
    first, second = client.lock(name, timeout=0.1), client.lock(name, timeout=60)
    assert first.acquire()
    assert second.acquire()
    for call in (first.reacquire, lambda: first.extend(10), first.release):
        with pytest.raises(LockNotOwnedError):
            call()
    assert second.owned()


def test_context_manager_holds_the_lock(client: redis.Redis, name: str) -> None:
    with client.lock(name, timeout=60) as lock:
        assert lock.owned()
        with pytest.raises(LockError), client.lock(name, blocking_timeout=0.1):
            pytest.fail("entered without the lock")
    assert not lock.locked()


def test_token_is_thread_local_by_default(client: redis.Redis, name: str) -> None:
    for is_local in (True, False):
        lock = client.lock(name, timeout=60, thread_local=is_local)
        assert lock.acquire()
        with ThreadPoolExecutor() as threads:
            released = threads.submit(lock.release).exception()
        assert (released is not None) == is_local
        assert lock.locked() == is_local
        client.delete(name)


def test_connection_pool_may_span_all_nodes(name: str) -> None:
    addresses = itertools.cycle(ADDRESSES)
    used = set()

    class Spread(redis.Connection):
        """Connects to each node in rotation."""

        def __init__(self, **settings: object) -> None:
            host, port = next(addresses)
            used.add((host, port))
            super().__init__(**{**settings, "host": host, "port": port})

    client = redis.Redis(connection_pool=redis.ConnectionPool(connection_class=Spread))
    together = threading.Barrier(6)
    inside, most, rounds = 0, 0, 5

    def work() -> None:
        nonlocal inside, most
        for _ in range(rounds):
            # Six concurrent commands need six connections.
            together.wait()
            with client.lock(name, timeout=60, sleep=0.002):
                inside += 1
                most = max(most, inside)
                assert client.exists(name)
                inside -= 1

    with ThreadPoolExecutor(together.parties) as threads:
        for done in [threads.submit(work) for _ in range(together.parties)]:
            done.result()
    assert most == 1
    assert used == set(ADDRESSES)
    client.close()


@pytest.mark.parametrize("transaction", [True, False])
def test_pipeline_preserves_command_order(client: redis.Redis, name: str, transaction: bool) -> None:
    pipeline = client.pipeline(transaction=transaction)
    pipeline.set(name, "a", nx=True, px=60_000).set(name, "b", nx=True).get(name)
    pipeline.delete(name).set(name, "c", nx=True).get(name).delete(name)
    assert pipeline.execute() == [True, None, b"a", 1, True, b"c", 1]


def test_transaction_retries_after_a_conflict(client: redis.Redis, name: str) -> None:
    rounds, clients = 10, 4

    def add(pipeline: redis.client.Pipeline) -> None:
        count = int(pipeline.get(name) or 0)
        pipeline.multi()
        pipeline.set(name, count + 1)

    def work(_: int) -> None:
        for _ in range(rounds):
            client.transaction(add, name)

    with ThreadPoolExecutor() as threads:
        list(threads.map(work, range(clients)))
    assert int(client.get(name)) == rounds * clients


def test_scripts_are_loaded_again_after_a_flush(client: redis.Redis, name: str) -> None:
    lock = client.lock(name, timeout=60)
    for _ in range(2):
        assert lock.acquire()
        client.script_flush()
        lock.release()


@pytest.mark.parametrize("settings", PROTOCOLS, ids=str)
def test_asyncio_lock_behaves_the_same(settings: dict[str, int], name: str) -> None:
    async def run() -> None:
        client = redis.asyncio.Redis(host=HOST, port=PORT, **settings)
        first, second = client.lock(name, timeout=100), client.lock(name, timeout=100)
        assert await first.acquire()
        assert not await second.acquire(blocking=False)
        assert not await second.acquire(blocking_timeout=0.1)
        assert await first.owned() and await second.locked()
        assert await first.extend(200)
        assert 290_000 < await client.pttl(name) <= 300_000
        assert await first.reacquire()
        assert 90_000 < await client.pttl(name) <= 100_000
        waits = asyncio.create_task(second.acquire())
        await first.release()
        assert await waits
        first.local.token = b"stranger"
        with pytest.raises(LockNotOwnedError):
            await first.release()
        await second.release()
        async with client.lock(name, timeout=0.05) as short:
            assert await client.lock(name).acquire()
            with pytest.raises(LockNotOwnedError):
                await short.release()
            short.local.token = await client.get(name)
        assert not await client.exists(name)
        await client.connection_pool.disconnect()

    asyncio.run(run())


def is_ambiguous(change: Callable[[], object]) -> bool:
    """Runs a write, and returns whether its outcome is unknown, as it can be on an overloaded
    host.
    """
    try:
        change()
    except redis.ResponseError as error:
        if "the outcome is unknown" not in str(error):
            raise
        return True
    return False


def test_concurrent_writes_to_one_key_are_never_rejected(name: str) -> None:
    rounds, clients = 10, 64
    take = "return redis.call('incrby', KEYS[1], ARGV[1])"

    def work(number: int) -> tuple[int, int]:
        host, port = ADDRESSES[number % len(ADDRESSES)]
        key = fields = 0
        with redis.Redis(host, port) as client:
            for _ in range(rounds):
                key += is_ambiguous(lambda: client.incr(name))
                key += 2 * is_ambiguous(lambda: client.eval(take, 1, name, 2))
                fields += is_ambiguous(lambda: client.hincrby(f"{name}:fields", "n", 1))
        return key, fields

    with ThreadPoolExecutor(clients) as threads:
        ambiguous = list(threads.map(work, range(clients)))
    with redis.Redis(HOST, PORT) as client:
        missing = 3 * rounds * clients - int(client.get(name))
        assert 0 <= missing <= sum(key for key, _ in ambiguous)
        missing = rounds * clients - int(client.hget(f"{name}:fields", "n"))
        assert 0 <= missing <= sum(fields for _, fields in ambiguous)
