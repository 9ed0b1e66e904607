"""The messages when two nodes are down, and the third hangs, has no leader or is starting."""

from __future__ import annotations

import asyncio

from ..client import Client, LockOptions
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..mock_server import HANG, MockServer, always, only_grants, problem
from .retries import NO_LEADER

SILENCE_HINT = "may have lost its quorum"
NO_LEADER_HINT = "no reachable node has a leader with a quorum"


async def _start_survivor(context: Context) -> tuple[Client, MockServer]:
    """Returns a client with a short timeout, and the only node that accepts its connections."""
    node = await context.mock_server()
    endpoints = ",".join([context.refusing_endpoint(), node.endpoint, context.refusing_endpoint()])
    return await context.client(endpoints, DRIVER_TIMEOUT=f"{context.timeout / 4:g}"), node


@scenario("quorum: a failed call names a lost quorum or a starting node", MOCK, languages=WITH_CALLS)
async def failed_call(context: Context) -> None:
    client, node = await _start_survivor(context)
    node.handler = always(NO_LEADER)
    (await client.lock_and_release("a")).expect("no leader", "refused unreachable", NO_LEADER_HINT)

    # Any other response withdraws that evidence.
    node.handler = always(problem("not-ready", 503, starting=True, detail="waiting to bootstrap"))
    for event in await asyncio.gather(client.lock_and_release("a"), client.inspect("a"), client.call("status", "a")):
        event.expect("a starting node", "refused unreachable", "waiting to bootstrap", without="check the endpoints")
        event.expect("a starting node", "refused unreachable", without=NO_LEADER_HINT)

    node.handler = always(HANG)
    (await client.lock_and_release("a")).expect("a hung node", "refused unknown", SILENCE_HINT)


@scenario("quorum: a lost lock names a lost quorum", MOCK, languages=WITH_CALLS)
async def lost_lock(context: Context) -> None:
    client, node = await _start_survivor(context)
    for response, hint in ((HANG, SILENCE_HINT), (NO_LEADER, NO_LEADER_HINT)):
        node.handler = only_grants(always(response))
        lock = client.lock("a", options=LockOptions(context.ttl / 2))
        await lock.held()
        (await lock.next("lost")).expect(f"after {response}", "lost", hint)
