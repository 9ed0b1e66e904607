"""Renewals that compete with hanging connections, or with the other work of their process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from ..client import Client, Lock, LockOptions
from ..context import Context, scenario

#: These TTLs in seconds stay the same when a scenario is retried, because a longer TTL would also let
#: a faulty client pass. The first is the default, and the second is that of the election examples.
DEFAULT_TTL, LEADER_TTL = 30.0, 15.0
#: A client whose first renewal fails has reported the loss after this fraction of the TTL.
LOSS_FRACTION = 0.7
#: The number of new connections that hang before one works. A client that opens one per second gets
#: through in half of its time, and a client that doubles its delay does not.
HANGING_CONNECTIONS = 4
#: The number of concurrent acquires in a burst, and the longest time for which the process is busy.
BURST_SIZE, BUSY_SECONDS = 200, 12.0


@scenario("most new connections to one address hang", on_fake=False)
async def connections_hang(context: Context) -> None:
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.client(endpoint)
    lock = client.lock(context.name(), options=LockOptions(DEFAULT_TTL))
    await lock.held()
    proxy.forget_connections()
    proxy.hangs = HANGING_CONNECTIONS
    await asyncio.sleep(LOSS_FRACTION * DEFAULT_TTL)
    lock.check()
    await lock.release()


async def _acquire_and_release(lock: Lock) -> None:
    """The acquires of a burst may time out, and their locks may be lost."""
    if (await lock.next("held", "refused")).kind == "held":
        lock.request_release()
        await lock.next("released", "lost", "gone")


async def _burst(context: Context, slow_down: Callable[[Client, float], Awaitable[None]]) -> None:
    client = await context.client()
    lock = client.lock(context.name(), options=LockOptions(LEADER_TTL))
    await lock.held()

    # The burst starts just before the first renewal.
    await asyncio.sleep(LEADER_TTL / 3 - 1)
    busy = asyncio.ensure_future(slow_down(client, BUSY_SECONDS))
    await asyncio.sleep(0)
    burst = [client.lock(context.name(f"job-{job}"), options=LockOptions(DEFAULT_TTL)) for job in range(BURST_SIZE)]
    await asyncio.gather(busy, *map(_acquire_and_release, burst))
    lock.check()
    await lock.release()


@scenario("a burst of acquires in a throttled process", on_fake=False, on_command=False)
async def burst_while_throttled(context: Context) -> None:
    await _burst(context, Client.throttle)


@scenario("a burst of acquires beside busy threads", on_fake=False, languages=["python"])
async def burst_beside_threads(context: Context) -> None:
    await _burst(context, Client.compute)
