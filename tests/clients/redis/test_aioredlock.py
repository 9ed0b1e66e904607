"""aioredlock with a single address. It loads its scripts on the first connection."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from aioredlock import Aioredlock, LockError

from conftest import HOST, PORT

Body = Callable[[Aioredlock, Aioredlock], Awaitable[None]]


def with_two_managers(body: Body) -> None:
    async def run() -> None:
        servers = [{"host": HOST, "port": PORT}]
        first, second = Aioredlock(servers), Aioredlock(servers, retry_count=1)
        await body(first, second)
        await first.destroy()
        await second.destroy()

    asyncio.run(run())


def test_only_one_client_holds_a_lock(name: str) -> None:
    async def body(first: Aioredlock, second: Aioredlock) -> None:
        lock = await first.lock(name, lock_timeout=60)
        assert lock.valid and await second.is_locked(name)
        with pytest.raises(LockError):
            await second.lock(name)
        with pytest.raises(LockError):
            await second.get_lock(name, "of a stranger")
        await lock.extend()
        restored = await second.get_lock(name, lock.id)
        assert 50 < restored.lock_timeout <= 60
        await second.unlock(restored)
        assert not await lock.is_locked()
        # Releasing a free lock succeeds.
        await first.unlock(lock)

    with_two_managers(body)


def test_context_manager_holds_and_renews_the_lock(name: str) -> None:
    async def body(first: Aioredlock, second: Aioredlock) -> None:
        async with await first.lock(name) as lock:
            assert await first.get_active_locks() == [lock]
        async with await second.lock(name):
            assert await first.is_locked(name)

    with_two_managers(body)


def test_expired_lock_is_free(name: str) -> None:
    async def body(first: Aioredlock, second: Aioredlock) -> None:
        lost = await first.lock(name, lock_timeout=0.2)
        while await second.is_locked(name):
            await asyncio.sleep(0.01)
        await second.lock(name)
        with pytest.raises(LockError):
            await first.unlock(lost)

    with_two_managers(body)
