"""walrus: locks whose waiters block on a list, and rate limits."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from walrus import Database

from conftest import HOST, PORT


def test_waiter_blocks_until_the_release(name: str) -> None:
    database = Database(HOST, PORT)
    holder, waiter = database.lock(name, ttl=60_000), database.lock(name, ttl=60_000)
    assert holder.acquire()
    assert not waiter.acquire(block=False)
    with ThreadPoolExecutor() as threads:
        waits = threads.submit(waiter.acquire)
        assert holder.release()
        assert waits.result()
    assert not holder.release()
    assert waiter.release()
    waiter.clear()


def test_rate_limit_is_enforced(name: str) -> None:
    limit = Database(HOST, PORT).rate_limit(name, limit=3, per=60)
    assert [limit.limit("user") for _ in range(5)] == [False] * 3 + [True] * 2
