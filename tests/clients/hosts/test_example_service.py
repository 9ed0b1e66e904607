"""The leader task of clients/python/examples/service.py, with jobs that end in unusual ways."""

from __future__ import annotations

import asyncio

import pytest
import service

from oarlock.testing import FakeCluster

TIMEOUT_S = 120


@pytest.mark.usefixtures("oarlock_fake")
def test_job_runs_again_after_its_child_task_was_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        tokens: asyncio.Queue[int] = asyncio.Queue()

        async def job(token: int) -> None:
            tokens.put_nowait(token)
            raise asyncio.CancelledError

        monkeypatch.setattr(service, "clean_up_reports", job)
        async with service.lifespan(service.app):
            assert await tokens.get() < await tokens.get()

    asyncio.run(asyncio.wait_for(run(), TIMEOUT_S))


def test_shutdown_completes_if_the_cleanup_of_the_job_fails(
    monkeypatch: pytest.MonkeyPatch, oarlock_fake: FakeCluster
) -> None:
    async def run() -> None:
        started = asyncio.Event()

        async def job(_token: int) -> None:
            started.set()
            try:
                await asyncio.Future()
            finally:
                raise ConnectionError

        monkeypatch.setattr(service, "clean_up_reports", job)
        async with service.lifespan(service.app):
            await started.wait()
        assert oarlock_fake.held() == {}

    asyncio.run(asyncio.wait_for(run(), TIMEOUT_S))
