"""A client whose renewals are all late together, because it holds many locks during a failover."""

from __future__ import annotations

import asyncio

from testbed import eventually_async, in_thread

from ..client import Client, Lock, LockOptions
from ..context import Context, scenario
from ..failure import TimingError
from .renewals import DEFAULT_TTL

#: The number of locks, and how many of them are acquired at once.
LOCKS, CONCURRENT_ACQUIRES = 1_000, 10
#: The seconds for which no node responds after the kill, as in a slow election.
OUTAGE_SECONDS = 3.0
#: The most connections that a client may open from the kill until it has renewed every lock. A client
#: that opens one for each late renewal, and for each retry, needs three times as many.
CONNECTIONS_MAX = 400


async def _acquire_many(context: Context, client: Client) -> list[Lock]:
    async def acquire(numbers: range) -> None:
        for number in numbers:
            await client.lock(context.name(f"shard-{number}"), options=LockOptions(DEFAULT_TTL)).held()

    await asyncio.gather(*(acquire(range(first, LOCKS, CONCURRENT_ACQUIRES)) for first in range(CONCURRENT_ACQUIRES)))
    return client.locks


@scenario("a failover with 1,000 locks needs few connections", cluster="many locks", on_command=False)
async def failover(context: Context) -> None:
    leader = await in_thread(context.cluster.leader)
    nodes = [leader, *(node for node in context.cluster.nodes if node is not leader)]
    proxies = dict([await context.proxy(node.port) for node in nodes])
    first, *survivors = proxies
    locks = await _acquire_many(context, await context.client(",".join(proxies.values())))

    def has_renewed(count: int) -> bool:
        for lock in locks:
            lock.check()
        return len(set[bytes]().union(*(proxy.renewed_leases for proxy in proxies))) >= count

    # The locks were acquired together, so most renewals are due soon after the first.
    await eventually_async("the renewals have begun", lambda: has_renewed(1))
    await context.shared_fault(lambda: in_thread(leader.kill))
    before = sum(proxy.accepted for proxy in survivors)
    for proxy in proxies:
        proxy.renewed_leases.clear()
        proxy.stall()
    first.cut()
    await asyncio.sleep(OUTAGE_SECONDS)
    for proxy in survivors:
        proxy.heal()

    await eventually_async("every lock is renewed", lambda: has_renewed(LOCKS))
    opened = sum(proxy.accepted for proxy in survivors) - before
    if opened > CONNECTIONS_MAX:
        raise TimingError(f"the client opened {opened} connections; expected at most {CONNECTIONS_MAX}")
    for lock in locks:
        await lock.release()
