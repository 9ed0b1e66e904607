"""Connection pools: connections that die silently or lead to a failed node, and more waiters than descriptors."""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace

from ..client import Client, Lock, LockOptions
from ..context import LONG, MOCK, WITH_CALLS, Context, scenario
from ..failure import TimingError, expect
from ..mock_server import STREAM, Handler, Request, Response, event_stream, healthy, problem, scripted

LONG_WAIT = LockOptions(LONG, wait=600)
#: The number of concurrent calls that fill a connection pool, and the delay of their responses in
#: seconds, which makes them overlap.
POOL_SIZE, POOL_DELAY = 12, 0.2
#: A client must replace a dead connection within this many seconds. Detection takes up to 12 s.
RECONNECT_SECONDS_MAX = 45.0
#: The descriptor limit of a driver, the number of its waiters, and the number of locks they want.
DESCRIPTORS, WAITERS, CONTENDED_LOCKS = 256, 640, 8
#: A free lock must be granted within this many seconds, however many tasks wait for other locks.
FREE_LOCK_SECONDS_MAX = 30.0


async def _held_within(lock: Lock, seconds: float, problem: str) -> None:
    try:
        async with asyncio.timeout(seconds):
            await lock.held()
    except TimeoutError:
        raise TimingError(f"{lock}: not granted within {seconds:g} s: {problem}") from None


async def _fill_pool(context: Context, client: Client, part: str) -> None:
    """Leaves idle connections in the pools for acquires and for releases."""
    locks = [client.lock(context.name(f"{part}-{number}"), options=LockOptions(LONG)) for number in range(POOL_SIZE)]
    for lock in locks:
        await lock.held()
    for lock in locks:
        lock.request_release()
    for lock in locks:
        await lock.next("released")


@scenario("one address drops its connections", on_fake=False)
async def dropped(context: Context) -> None:
    name = context.name()
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    # The idle client sends nothing until its acquire, so no renewal has cleaned its pool by then.
    client, idle, direct = await context.client(endpoint), await context.client(endpoint), await context.client()
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    first = client.lock(name, options=LONG_WAIT)
    await context.until_queue(name, 1)
    second = direct.lock(name, options=LONG_WAIT)
    await context.until_queue(name, 2)
    if context.is_library:
        proxy.delay = POOL_DELAY
        await asyncio.gather(_fill_pool(context, client, "busy"), _fill_pool(context, idle, "idle"))
        proxy.delay = 0

    proxy.forget_connections()
    later = idle.lock(context.name("later"), options=LockOptions(LONG))
    await asyncio.gather(later.held(), asyncio.sleep(1.5 * context.ttl))
    await later.release()
    await lock.release()
    await _held_within(first, RECONNECT_SECONDS_MAX, "the client still waits on a dead connection")
    await first.release()
    await second.held()
    await second.release()


def _fails_once(failure: Response) -> Handler:
    """Returns a handler that sends `failure` to the first request of the matching kind: a stream, or a plain one."""
    fail = scripted(failure)

    def respond(request: Request) -> Response:
        if request.is_stream == (failure.content_type == STREAM):
            return fail(request)
        # A client may try a plain request before it waits.
        return problem("lock-held", 409) if request.is_acquire else healthy(request)

    return respond


def _share_connection(attempts: list[Request]) -> bool:
    """Returns whether a request and its retry arrived on the same connection."""
    return attempts[0].connection == attempts[1].connection


@scenario("one address: a retry does not reuse the connection to a failed node", MOCK, languages=WITH_CALLS)
async def failed_node(context: Context) -> None:
    # A load balancer sends new connections to ready nodes, but keeps those to a node that is cut off from
    # its peers. That node's responses are complete, so nothing is wrong with the connection itself.
    no_leader = problem("no-leader", 503)
    end_of_wait = replace(event_stream("refused", no_leader.body), ends_stream=True)
    end_of_watch = Response(200, "id: 6\n\nevent: end\ndata: {}\n\n", STREAM, ends_stream=True)
    is_reused = {}

    client, node = await context.mock_client(_fails_once(no_leader))
    expect("the result of the acquire", (await client.lock_and_release("a")).outcome, "held")
    is_reused["acquire"] = _share_connection(node.acquires)

    client, node = await context.mock_client(_fails_once(end_of_wait))
    expect("the result of the wait", (await client.lock_and_release("a", LONG_WAIT)).outcome, "held")
    is_reused["wait"] = _share_connection([request for request in node.acquires if request.is_stream])

    client, node = await context.mock_client(_fails_once(end_of_watch))
    expect("the result of the watch", (await client.call("watch", "a")).outcome, "returned 7")
    is_reused["watch"] = _share_connection(node.requests)

    expect("the calls whose retry reused the connection", [call for call in is_reused if is_reused[call]], [])

    # A node that limits the request rate has not failed, and new connections would add to its load.
    client, node = await context.mock_client(_fails_once(problem("quota-exceeded", 429, retry_after_ms=1)))
    expect("the result of the limited acquire", (await client.lock_and_release("a")).outcome, "held")
    expect("whether its retry reused the connection", _share_connection(node.acquires), True)


@scenario("many waiters, few descriptors", on_command=False)
async def many_waiters(context: Context) -> None:
    names = [context.name(f"contended-{number}") for number in range(CONTENDED_LOCKS)]
    client, other = await context.limited_client(DESCRIPTORS), await context.client()
    blocker = other.lock(*names, options=LockOptions(LONG))
    await blocker.held()
    unrelated = client.lock(context.name("unrelated"), options=LockOptions(context.ttl))
    await unrelated.held()
    waiters = [client.lock(name, options=LONG_WAIT) for name in itertools.islice(itertools.cycle(names), WAITERS)]

    await asyncio.sleep(context.ttl)
    free = client.lock(context.name("free"), options=LONG_WAIT)
    await _held_within(free, FREE_LOCK_SECONDS_MAX, "the lock is free, but the request is stuck behind other waits")
    await free.release()

    async def take_turn(waiter: Lock) -> None:
        await waiter.held()
        await waiter.release()

    await blocker.release()
    await asyncio.gather(*map(take_turn, waiters))
    await unrelated.release()
