"""The outages that the in-memory fakes simulate for the tests of applications."""

from __future__ import annotations

import asyncio

from testbed import in_thread

from ..client import LockOptions
from ..context import FAKE, LONG, Context, scenario
from ..failure import ConformanceError, TimingError
from ..fake_cluster import FakeCluster

#: For each outage, the error of an acquire, and whether the fake has granted it.
OUTAGES = {
    "unreachable": ("unreachable", False),
    "lost-requests": ("unknown", False),
    "lost-responses": ("unknown", True),
}


async def _start_fake(context: Context) -> FakeCluster:
    """Gives the scenario a separate fake, because an outage would affect the other scenarios."""
    fake = context.cluster = context.own(FakeCluster(context.driver))
    await in_thread(fake.start)
    return fake


async def _calls_fail(context: Context, outage: str) -> None:
    fake, name = await _start_fake(context), context.name()
    error, is_applied = OUTAGES[outage]
    client = await context.impatient_client(fake.endpoints)
    await client.inspect(name)

    await in_thread(fake.set_outage, outage)
    acquire = client.lock(name, options=LockOptions(3 * context.ttl))
    read, _ = await asyncio.gather(client.inspect(name), acquire.refused(error))
    if read.outcome != "refused unreachable":
        raise ConformanceError(f"{client}: reported `{read}` for a read; expected unreachable")

    # A running client may send the acquire again in the background, to learn what it has to release.
    client.stop()
    await in_thread(fake.set_outage, "none")
    if bool((await context.lock_state(name)).get("last_token")) != is_applied:
        raise TimingError(f"{acquire}: expected that it was {'' if is_applied else 'not '}granted")
    client.resume()

    after = client.lock(name, options=LockOptions(LONG, wait=600))
    await after.held()
    await after.release()


@scenario("a fake's outage makes calls fail as unreachable", FAKE)
async def unreachable(context: Context) -> None:
    await _calls_fail(context, "unreachable")


@scenario("a fake's outage loses an acquire, whose outcome is unknown", FAKE)
async def lost_requests(context: Context) -> None:
    await _calls_fail(context, "lost-requests")


@scenario("a fake's outage loses the response to an acquire that it has granted", FAKE)
async def lost_responses(context: Context) -> None:
    await _calls_fail(context, "lost-responses")


@scenario("a fake's outage ends a lock at its deadline, and delays the next grant", FAKE)
async def lock_is_lost(context: Context) -> None:
    fake, name = await _start_fake(context), context.name()
    client, other = await context.client(), await context.client()
    durable = client.lock(context.name("durable"), options=LockOptions(LONG))
    lock = client.lock(name, options=LockOptions(context.ttl))
    await asyncio.gather(durable.held(), lock.held())
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)

    # Even renewals that the fake applies must not keep the lock.
    await in_thread(fake.set_outage, "lost-responses")
    await lock.next("lost")
    # The lease ends in the fake meanwhile, but no grant may reach the waiter.
    await in_thread(fake.set_outage, "unreachable")
    await asyncio.sleep(context.ttl)
    if early := [event for event in waiter.events.unseen if event.kind != "waiting"]:
        raise TimingError(f"{waiter}: reported `{early[0]}` during the outage")

    await in_thread(fake.set_outage, "none")
    await waiter.held()
    await asyncio.gather(waiter.release(), durable.release())
