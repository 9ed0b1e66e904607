"""python-redis-lock: waiters block on a list until the holder pushes to it."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis_lock

import redis
from conftest import HOST, PORT
from testbed import eventually


@pytest.fixture
def client() -> redis.StrictRedis:
    return redis.StrictRedis(HOST, PORT)


def test_waiter_blocks_until_the_release(client: redis.StrictRedis, name: str) -> None:
    holder = redis_lock.Lock(client, name, expire=60)
    waiter = redis_lock.Lock(client, name, expire=60)
    assert holder.acquire()
    assert not waiter.acquire(blocking=False)
    assert not waiter.acquire(timeout=1)
    with ThreadPoolExecutor() as threads:
        waits = threads.submit(waiter.acquire, timeout=50)
        holder.release()
        assert waits.result()
    waiter.extend(100)
    assert client.ttl(f"lock:{name}") > 90
    with pytest.raises(redis_lock.NotAcquired):
        holder.release()
    waiter.reset()
    assert not waiter.locked()


def test_lock_is_renewed_automatically(client: redis.StrictRedis, name: str) -> None:
    with redis_lock.Lock(client, name, expire=6, auto_renewal=True):
        renewed = iter(lambda: client.pttl(f"lock:{name}"), None)
        least = next(renewed)

        def was_renewed() -> bool:
            nonlocal least
            before, least = least, next(renewed)
            assert least > 0
            return least > before

        eventually("the lock is renewed", was_renewed)
