"""dramatiq: rate limits based on transactions with WATCH, and barriers whose waiters block on a
list.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from dramatiq.rate_limits import Barrier, ConcurrentRateLimiter
from dramatiq.rate_limits.backends import RedisBackend

import redis
from conftest import ADDRESSES


def backend(node: int) -> RedisBackend:
    host, port = ADDRESSES[node % len(ADDRESSES)]
    return RedisBackend(client=redis.Redis(host, port))


def test_concurrency_limit_is_enforced_and_returns_to_zero(name: str) -> None:
    limiters = [ConcurrentRateLimiter(backend(node), name, limit=3) for node in range(6)]
    taken = [limiter._acquire() for limiter in limiters]
    assert taken == [True] * 3 + [False] * 3
    for limiter in limiters[:3]:
        limiter._release()

    def take_turns(limiter: ConcurrentRateLimiter) -> int:
        acquisitions = 0
        while acquisitions < 10:
            with limiter.acquire(raise_on_failure=False) as acquired:
                acquisitions += acquired
        return acquisitions

    with ThreadPoolExecutor() as threads:
        assert sum(threads.map(take_turns, limiters)) == 60
    assert int(backend(0).client.get(name)) == 0


def test_barrier_releases_all_waiters(name: str) -> None:
    barriers = [Barrier(backend(node), name, ttl=60_000) for node in range(3)]
    assert barriers[0].create(parties=len(barriers))
    with ThreadPoolExecutor() as threads:
        waits = [threads.submit(barrier.wait, timeout=50_000) for barrier in barriers]
        assert all(wait.result() for wait in waits)
