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

from oarlock import AsyncClient, LockHeld, lock_name

ELECTION = "report-service/leader"

log = logging.getLogger("uvicorn.error")


async def clean_up_reports(token: int) -> None:
    """The job that must run in only one worker. It would send `token` with each write."""
    while True:
        log.info("cleaning up with fencing token %d", token)
        await asyncio.sleep(60)


async def lead(client: AsyncClient, stopping: asyncio.Event) -> None:
    """Runs the job whenever this worker is the leader, until the worker stops."""
    while True:
        try:
            # The job is cancelled as soon as the lock is no longer held.
            async with client.campaign(ELECTION, cancel_on_loss=True) as leadership:
                await clean_up_reports(leadership.token)
        except (Exception, asyncio.CancelledError):
            # The job can raise either, also while it is cancelled. Only a shutdown ends the loop.
            if stopping.is_set():
                raise
            log.exception("not the leader; campaigning again")
            await asyncio.sleep(1)


@contextlib.asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, AsyncClient]]:
    """Runs `lead` from startup to shutdown, and provides the client to the requests."""
    client = AsyncClient()
    stopping = asyncio.Event()
    leading = asyncio.create_task(lead(client, stopping))
    try:
        yield {"oarlock": client}
    finally:
        stopping.set()
        leading.cancel()
        # The task releases the lock while it unwinds. Without this wait, the process would exit
        # first, and the next leader would have to wait for the TTL.
        await asyncio.wait({leading})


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
