"""redis-lock-py: the polling lock, and the lock that waits for a release message."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis.asyncio
from redis_lock import RedisLock, RedisSpinLock
from redis_lock.asyncio import RedisLock as AsyncRedisLock
from redis_lock.exceptions import ExtendFailedError, LockNotOwnedError

import redis
from conftest import HOST, PORT

CLIENT = redis.Redis(HOST, PORT)


@pytest.mark.parametrize("kind", [RedisSpinLock, RedisLock])
def test_only_one_client_holds_a_lock(kind: type, name: str) -> None:
    first = kind(CLIENT, name, expire_timeout=100)
    second = kind(CLIENT, name, blocking_timeout=0.1, expire_timeout=100)
    assert first.acquire()
    assert not second.acquire()
    with pytest.raises(LockNotOwnedError):
        second.release()
    with pytest.raises(ExtendFailedError):
        second.extend(100)
    assert first.extend(100)
    assert 190 < CLIENT.ttl(name) <= 200
    assert first.release()
    with second:
        assert CLIENT.exists(name)
    assert not CLIENT.exists(name)


def test_release_wakes_the_waiter(name: str) -> None:
    first, second = RedisLock(CLIENT, name), RedisLock(CLIENT, name)
    assert first.acquire()
    with ThreadPoolExecutor() as threads:
        # Without the message, the waiter would poll again only after a minute.
        waits = threads.submit(second.acquire, pubsub_timeout=60)
        while not CLIENT.publish(first.channel_name, "still held"):
            assert not waits.done()
        first.release()
        assert waits.result(timeout=20)
    second.release()


def test_asyncio_lock_behaves_the_same(name: str) -> None:
    async def run() -> None:
        client = redis.asyncio.Redis(host=HOST, port=PORT)
        first = AsyncRedisLock(client, name)
        second = AsyncRedisLock(client, name, blocking_timeout=0.1)
        async with first:
            assert not await second.acquire()
        assert await second.acquire()
        assert await second.release()
        await client.connection_pool.disconnect()

    asyncio.run(run())
