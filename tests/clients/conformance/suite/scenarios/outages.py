"""The network between a client and the nodes fails for longer than the client's timeout."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from urllib.parse import quote

from testbed import eventually_async, in_thread

from ..client import Lock, LockOptions
from ..context import LONG, MOCK, WITH_CALLS, Context, scenario
from ..failure import expect, within
from ..mock_server import MockServer, Response, always, healthy
from ..proxy import Proxy
from ..workload import occupy, vacate
from .gateways import FORBIDDEN
from .renewals import release_locks
from .retries import NO_LEADER

LONG_WAIT = LockOptions(LONG, wait=600)
#: A client must log the error of a wait's retries within this many seconds.
LOGGED_SECONDS_MAX = 30.0
#: A retried release must free its lock within this many seconds after the outage. That is far less than `LONG`.
FREED_SECONDS_MAX = 20.0
#: A driver must exit within this many seconds. After 10 s, the TypeScript driver forces its exit.
EXIT_SECONDS_MAX = 8.0


async def _force_release(context: Context, name: str) -> None:
    path = f"/v1/locks/{quote(name)}?all=true&reason=cleanup"
    (await in_thread(context.cluster.nodes[0].request, "DELETE", path)).expect_success()


@scenario("a waiter survives a network outage that ends its queue position", on_fake=False)
async def waiter_survives(context: Context) -> None:
    await asyncio.gather(_wait_through_outage(context, "single"), _wait_through_outage(context, "first", "second"))


async def _wait_through_outage(context: Context, *parts: str) -> None:
    names = [context.name(part) for part in parts]
    lease_id = await occupy(context, names[0])
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.impatient_client(endpoint)
    waiter = client.lock(*names, options=LONG_WAIT)
    await context.until_waiting(waiter, proxy)

    # The node sees the connection close, and removes the waiter after its short grace period.
    proxy.cut()
    await asyncio.gather(context.until_queue(names[0], 0), asyncio.sleep(2 * context.timeout))
    proxy.heal()

    await context.until_queue(names[0], 1)
    await vacate(context, lease_id)
    await waiter.held()
    await waiter.release()


@scenario("a waiter logs the last error while it retries", on_fake=False, languages=WITH_CALLS)
async def waiter_logs_error(context: Context) -> None:
    name = context.name()
    lease_id = await occupy(context, name)
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.impatient_client(endpoint)
    waiter = client.lock(name, options=LONG_WAIT)
    # Before its first response from a node, a client may take the page for a wrong endpoint.
    await waiter.waiting()

    proxy.intercept = lambda _: FORBIDDEN
    proxy.disconnect()

    def has_logged() -> bool:
        waiter.check()
        return any(re.search(rf"\b{FORBIDDEN.status}\b", line) for line in client.log)

    async with within(LOGGED_SECONDS_MAX, f"{waiter}: has not logged the status {FORBIDDEN.status} of the gateway"):
        await eventually_async("the client logs the error", has_logged)

    proxy.intercept = lambda _: None
    await vacate(context, lease_id)
    await waiter.held()
    await waiter.release()


@scenario("a wait that begins during an outage logs the error, and outlasts it", MOCK, languages=WITH_CALLS)
async def wait_begins_in_outage(context: Context) -> None:
    await asyncio.gather(_begin_wait(context, NO_LEADER, "no-leader"), _begin_wait(context, FORBIDDEN, "403 Forbidden"))


async def _begin_wait(context: Context, failure: Response, text: str) -> None:
    timeout = context.timeout / 4
    client, node = await context.mock_client(always(FORBIDDEN), DRIVER_TIMEOUT=f"{timeout:g}")
    # Before the first response of a node, the page indicates a wrong endpoint, which no wait can fix.
    async with within(LOGGED_SECONDS_MAX, f"{client}: has not reported the wrong endpoint"):
        (await client.lock_and_release("a", LONG_WAIT)).expect("a wrong endpoint", "refused unreachable", "403")
    node.handler = healthy
    (await client.inspect("a")).expect("the first contact", "sees")

    node.reset(always(failure))
    waiter = client.lock("a", options=LONG_WAIT)
    await outlast_timeout(waiter, node, timeout, text)
    node.handler = healthy
    await waiter.held()
    if failure is FORBIDDEN:
        # The gateway may have forwarded a copy. With a new ID, the client would wait behind its own grant.
        expect("the number of request IDs", len({request.body["request_id"] for request in node.acquires}), 1)


async def outlast_timeout(waiter: Lock, node: MockServer, timeout: float, *texts: str) -> None:
    """Waits until a waiter has retried for twice its timeout, and has logged a line with these texts."""

    def has_outlasted() -> bool:
        waiter.check()
        has_logged = any(all(text in line for text in texts) for line in waiter.client.log)
        return has_logged and node.requests[-1].at - node.requests[0].at > 2 * timeout * 1000

    async with within(2 * timeout + LOGGED_SECONDS_MAX, f"{waiter}: has not retried and logged {texts}"):
        await eventually_async("the waiter retries, and logs the error", has_outlasted)


@scenario("an undelivered release frees its lock after the outage", on_fake=False, on_command=False)
async def release_is_retried(context: Context) -> None:
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.impatient_client(endpoint)
    groups = [["single"], ["first", "second"]]
    locks = [client.lock(*map(context.name, parts), options=LockOptions(LONG)) for parts in groups]
    for lock in locks:
        await lock.held()

    proxy.cut()
    await release_locks(locks)
    # The retries must outlast a further timeout, and not only add one.
    await asyncio.sleep(1.5 * context.timeout)
    proxy.heal()

    for name in (name for lock in locks for name in lock.names):
        async with within(FREED_SECONDS_MAX, f"{client}: has not retried the release of `{name}`"):
            await context.until_free(name)


@scenario("an undelivered release does not delay the exit", on_fake=False, on_command=False)
async def exit_is_not_delayed(context: Context) -> None:
    await asyncio.gather(
        _exit_during_outage(context, "cut", Proxy.cut), _exit_during_outage(context, "stall", Proxy.stall)
    )


async def _exit_during_outage(context: Context, part: str, start_outage: Callable[[Proxy], None]) -> None:
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.impatient_client(endpoint)
    lock = client.lock(context.name(part), options=LockOptions(LONG))
    await lock.held()

    start_outage(proxy)
    await lock.release()
    async with within(EXIT_SECONDS_MAX, f"{client}: has not exited"):
        await client.quit()
    await _force_release(context, *lock.names)
