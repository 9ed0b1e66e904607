"""Holders that crash, pause or lose their lock, and holders that keep it for multiple TTLs."""

from __future__ import annotations

import asyncio
from urllib.parse import quote, urlencode

from testbed import in_thread

from ..client import LockOptions
from ..context import LONG, Context, scenario
from ..failure import ConformanceError, TimingError


@scenario("a holder is killed, and the next one gets the lock after the TTL")
async def killed(context: Context) -> None:
    name = context.name()
    client, other = await context.client(), await context.client()
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)
    client.kill()
    await waiter.held()
    await waiter.release()


@scenario("a lock is renewed for several TTLs")
async def renewed(context: Context) -> None:
    name = context.name()
    client, other = await context.client(), await context.client()
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await asyncio.sleep(3 * context.ttl)
    await lock.release()
    await waiter.held()
    await waiter.release()


@scenario("a client that was paused beyond its TTL reports the loss")
async def stopped(context: Context) -> None:
    name = context.name()
    client, other = await context.client(), await context.client()
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)
    client.stop()
    granted = await waiter.held()
    if context.random.random() < 0.5:
        # The driver reads this command before anything else can reveal the loss.
        lock.request_release()
    client.resume()
    await lock.next("lost", "gone")
    holders = (await context.lock_state(name))["holders"]
    if [it["token"] for it in holders] != granted.tokens:
        raise ConformanceError(f"{lock}: its late release changed the holder from `{granted}` to {holders}")
    await waiter.release()


@scenario("an operator force-releases the lock")
async def forced(context: Context) -> None:
    name = context.name()
    client, other = await context.client(), await context.client()
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)
    # Send it only once: a retry could revoke the lease of the next holder.
    reason = "the job is stuck"
    path = f"/v1/locks/{quote(name)}?{urlencode({'all': 'true', 'reason': reason})}"
    leader = await in_thread(context.cluster.leader)
    (await in_thread(leader.request, "DELETE", path)).expect_success()
    lost = await lock.next("lost")
    if reason not in str(lost):
        # On a stalled host, the client may have reached its own deadline first.
        raise TimingError(f"{lock}: reported `{lost}`, which lacks the operator's reason `{reason}`")
    await waiter.held()
    await waiter.release()
