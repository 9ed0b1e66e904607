"""pottery: `Redlock`, its asyncio variant and the decorator, with a single address."""

from __future__ import annotations

import asyncio

import pytest
from pottery import (
    AIORedlock,
    ExtendUnlockedLock,
    QuorumNotAchieved,
    Redlock,
    ReleaseUnlockedLock,
    TooManyExtensions,
    synchronize,
)
from redis.asyncio import Redis as AsyncRedis

from conftest import HOST, PORT
from redis import Redis

MASTERS = {Redis(HOST, PORT)}


def test_only_one_client_holds_a_lock(name: str) -> None:
    first, second = (Redlock(key=name, masters=MASTERS, auto_release_time=60) for _ in range(2))
    assert first.acquire()
    assert not second.acquire(blocking=False)
    assert not second.acquire(timeout=0.1)
    assert 50 < first.locked() < 60
    assert second.locked() == 0
    for call, error in (
        (second.extend, ExtendUnlockedLock),
        (second.release, ReleaseUnlockedLock),
    ):
        with pytest.raises(error):
            call()
    first.release()
    assert second.acquire(blocking=False)


def test_lock_can_be_extended_three_times(name: str) -> None:
    lock = Redlock(key=name, masters=MASTERS, auto_release_time=60)
    assert lock.acquire()
    for _ in range(3):
        lock.extend()
    with pytest.raises(TooManyExtensions):
        lock.extend()
    lock.release()


def test_expired_lock_is_free(name: str) -> None:
    first = Redlock(key=name, masters=MASTERS, auto_release_time=0.2)
    assert first.acquire()
    with Redlock(key=name, masters=MASTERS) as second:
        assert second.locked()
        assert first.locked() == 0
        with pytest.raises(ReleaseUnlockedLock):
            first.release()


def test_the_decorator_holds_the_lock_during_the_call(name: str) -> None:
    @synchronize(key=name, masters=MASTERS, auto_release_time=60, blocking=False)
    def guarded(depth: int) -> str:
        return guarded(depth - 1) if depth else "done"

    assert guarded(0) == "done"
    with pytest.raises(QuorumNotAchieved):
        guarded(1)


def test_asyncio_lock_behaves_the_same(name: str) -> None:
    async def run() -> None:
        masters = {AsyncRedis(host=HOST, port=PORT)}
        first, second = (AIORedlock(key=name, masters=masters) for _ in range(2))
        assert await first.acquire()
        assert not await second.acquire(blocking=False)
        await first.extend()
        assert await first.locked() > 0
        await first.release()
        async with second:
            assert not await first.acquire(blocking=False)
        await asyncio.gather(*(master.connection_pool.disconnect() for master in masters))

    asyncio.run(run())
