"""What a client concludes and reports when a mock node responds with the ID of another cluster."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from testbed import eventually_async

from ..client import Client, LockOptions
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..failure import expect
from ..mock_server import Handler, MockServer, always, healthy, only_grants, problem
from ..workload import RESTART_ADVICE
from .outages import LONG_WAIT, outlast_timeout
from .quorum import NO_LEADER_HINT
from .retries import HELD, NO_LEADER

OWN, OTHER = "a" * 32, "b" * 32
EXPLANATION = (f"the node belongs to cluster {OTHER}, but this client uses cluster {OWN}", RESTART_ADVICE)


def _member(cluster_id: str, handler: Handler = healthy) -> Handler:
    """Returns a handler that adds the ID of a cluster to the responses."""
    return lambda request: replace(handler(request), headers=(f"Oarlock-Cluster: {cluster_id}",))


WRONG_CLUSTER = _member(OTHER, always(problem("wrong-cluster", 421)))


async def _start_client(context: Context) -> tuple[Client, MockServer]:
    """Returns a client of `OWN` with a short timeout, and a node of `OTHER`. Its second endpoint is down."""
    node = await context.mock_server(WRONG_CLUSTER)
    endpoints = f"{node.endpoint},{context.refusing_endpoint()}"
    return await context.client(endpoints, CLUSTER=OWN, DRIVER_TIMEOUT=f"{context.timeout / 4:g}"), node


@scenario("another cluster: only its rejection shows that a write was not applied", MOCK, languages=WITH_CALLS)
async def outcomes(context: Context) -> None:
    client, node = await _start_client(context)
    (await client.lock_and_release("a")).expect("a rejection", "refused unreachable", *EXPLANATION)

    # A response of the own cluster withdraws the advice.
    node.handler = _member(OWN, always(NO_LEADER))
    (await client.inspect("a")).expect("no leader", "refused unreachable", NO_LEADER_HINT, without=RESTART_ADVICE)

    # A proxy has dropped the header of the request.
    node.handler = _member(OTHER)
    (await client.lock_and_release("a")).expect("a grant", "refused unknown", *EXPLANATION)


@scenario("another cluster: a lost lock names both clusters", MOCK, languages=WITH_CALLS)
async def lost_lock(context: Context) -> None:
    client, node = await _start_client(context)
    node.handler = only_grants(WRONG_CLUSTER)
    lock = client.lock("a", options=LockOptions(context.ttl / 2))
    await lock.held()
    (await lock.next("lost")).expect("a lock", "lost", *EXPLANATION)


@scenario("another cluster: a wait warns once, and continues", MOCK, languages=WITH_CALLS)
async def wait_warns(context: Context) -> None:
    client, node = await _start_client(context)
    waiter = client.lock("a", options=LONG_WAIT)
    await outlast_timeout(waiter, node, context.timeout / 4, *EXPLANATION)
    node.handler = _member(OWN)
    await waiter.held()
    expect("the number of warnings", sum(RESTART_ADVICE in line for line in client.log), 1)


@scenario("another cluster: its grant loses to the first response", MOCK, languages=WITH_CALLS)
async def first_response_wins(context: Context) -> None:
    is_bound = asyncio.Event()
    client, node = await context.mock_client(lambda request: replace(_member(OTHER)(request), after=is_bound))
    lock = client.lock("a", options=LockOptions())
    await eventually_async("the acquire has arrived", lambda: bool(node.requests))

    node.handler = _member(OWN, lambda request: HELD if request.is_acquire else healthy(request))
    expect("the result of a concurrent request", (await client.inspect("a")).outcome, "sees")
    is_bound.set()
    await lock.refused("held")
    expect("the wait of the confirmation", node.acquires[-1].body.get("wait_ms"), 1)
