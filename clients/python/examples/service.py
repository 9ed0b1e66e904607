"""A web service with many workers, of which one runs a background job.

Start `oarlock dev`, and then in this directory:

    pip install fastapi uvicorn
    uvicorn service:app --workers 2
    curl localhost:8000/leader
    curl -X POST localhost:8000/reports/sales/2026

The job moves to another worker when it fails, or when its worker stops.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator

from fastapi import FastAPI, HTTPException, Request

from oarlock import AsyncClient, AsyncLock, LockHeld, lock_name

ELECTION = "report-service/leader"

log = logging.getLogger("uvicorn.error")


async def clean_up_reports(lock: AsyncLock) -> None:
    """The job that must run in only one worker. It would send `lock.token` with each write."""
    while True:
        log.info("cleaning up with fencing token %d", lock.token)
        await asyncio.sleep(60)


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, AsyncClient]]:
    """Campaigns from startup to shutdown, and provides the client to the requests."""
    client = AsyncClient()
    # The end of the group waits until the job has stopped and the lock is released.
    async with asyncio.TaskGroup() as tasks:
        leading = tasks.create_task(client.lead(ELECTION, clean_up_reports))
        yield {"oarlock": client}
        leading.cancel()


app = FastAPI(lifespan=lifespan)


@app.get("/leader")
async def leader(request: Request) -> dict[str, str | None]:
    """Reports which worker runs the job."""
    current = await request.state.oarlock.leader(ELECTION)
    return {"leader": current.owner if current else None}


@app.post("/reports/{path:path}")
async def build_report(path: str, request: Request) -> dict[str, int]:
    """Builds a report, unless another request is building the same one."""
    name = lock_name("report-service/reports/", path)
    try:
        async with request.state.oarlock.lock(name, cancel_on_loss=True) as lock:
            await asyncio.sleep(0.1)  # Build the report.
            return {"token": lock.token}
    except LockHeld as held:
        raise HTTPException(409, f"being built by {', '.join(held.owners)}") from None
