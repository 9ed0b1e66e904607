"""One node or all nodes hang or crash."""

from __future__ import annotations

import asyncio

from testbed import Node, in_thread

from ..client import Lock, LockOptions
from ..clock import now
from ..context import LONG, Context, scenario
from ..failure import ConformanceError

#: The cluster for the scenarios in which the first endpoint hangs.
ONE_HANGS = "one node hangs"


def _first(context: Context) -> tuple[Node, str, str]:
    """Picks a node. Returns it, all endpoints with it first, and the endpoints of the other
    nodes.
    """
    first = context.random.choice(context.cluster.nodes)
    others = ",".join(node.endpoint for node in context.cluster.nodes if node is not first)
    return first, f"{first.endpoint},{others}", others


async def _hang(node: Node) -> None:
    node.pause()


@scenario("the first node hangs before an acquire", cluster=ONE_HANGS)
async def hangs_before(context: Context) -> None:
    first, endpoints, others = _first(context)
    client, other = await context.client(endpoints), await context.client(others)
    await context.shared_fault(lambda: _hang(first))
    lock = client.lock(context.name(), options=LockOptions(LONG))
    await lock.held()
    await other.lock(context.name(), options=LockOptions(LONG)).refused("held")
    await lock.release()


@scenario("the first node hangs while a client waits", cluster=ONE_HANGS)
async def hangs_while_waiting(context: Context) -> None:
    name = context.name()
    first, endpoints, others = _first(context)
    client, other = await context.client(others), await context.client(endpoints)
    lock = client.lock(name, options=LockOptions(LONG))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)
    await context.shared_fault(lambda: _hang(first))
    await lock.release()
    await waiter.held()
    await waiter.release()


@scenario("the first node hangs while a client holds", cluster=ONE_HANGS)
async def hangs_while_holding(context: Context) -> None:
    name = context.name()
    first, endpoints, others = _first(context)
    client, other = await context.client(endpoints), await context.client(others)
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)
    await context.shared_fault(lambda: _hang(first))
    await asyncio.sleep(2 * context.ttl)
    await lock.release()
    await waiter.held()
    await waiter.release()


@scenario("the leader is killed while one client holds and another waits", cluster="the leader is killed")
async def leader_killed(context: Context) -> None:
    name = context.name()
    client, other = await context.client(), await context.client()
    lock = client.lock(name, options=LockOptions(context.ttl))
    await lock.held()
    waiter = other.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)

    async def kill() -> None:
        leader = await in_thread(context.cluster.leader)
        await in_thread(leader.kill)

    await context.shared_fault(kill)
    await asyncio.sleep(2 * context.ttl)
    await lock.release()
    await waiter.held()
    await waiter.release()


async def _lost_without_nodes(lock: Lock, since: int) -> None:
    """Waits for the loss, which must be reported before the lease could have expired."""
    lost = await lock.next("lost")
    if lost.at - since > lock.options.ttl * 1000:
        raise ConformanceError(f"{lock}: reported `{lost}` over a TTL after the nodes stopped at {since}")


@scenario("all nodes are killed", cluster="all nodes are killed")
async def all_killed(context: Context) -> None:
    client = await context.client()
    lock = client.lock(context.name(), options=LockOptions(context.ttl))
    await lock.held()

    await context.shared_fault(lambda: in_thread(context.cluster.kill))
    await _lost_without_nodes(lock, now())
    await client.lock(context.name("new"), options=LockOptions(context.ttl)).refused("unreachable")
    await context.shared_fault(context.heal)


@scenario("all nodes hang", cluster="all nodes hang")
async def all_hang(context: Context) -> None:
    client = await context.client()
    lock = client.lock(context.name(), options=LockOptions(context.ttl))
    await lock.held()

    async def hang() -> None:
        for node in context.cluster.nodes:
            node.pause()

    await context.shared_fault(hang)
    await _lost_without_nodes(lock, now())
    # A node may have received the request, and apply it later.
    new = client.lock(context.name("new"), options=LockOptions(context.ttl))
    await new.refused("unreachable", "unknown")
    await context.shared_fault(context.heal)


@scenario("a request that was rejected while another node hung is never granted", cluster=ONE_HANGS)
async def rejection_is_final(context: Context) -> None:
    name = context.name()
    first, endpoints, others = _first(context)
    client, other = await context.client(others), await context.client(endpoints)
    lock = client.lock(name, options=LockOptions(LONG))
    await lock.held()
    await context.shared_fault(lambda: _hang(first))
    await other.lock(name, options=LockOptions(LONG)).refused("held")
    await other.quit()
    await lock.release()
    await context.shared_fault(context.heal)
    # The resumed node now processes the requests that it received while it was paused.
    for _ in range(40):
        state = await context.lock_state(name)
        if state["held"]:
            text = state["why"]["text"]
            raise ConformanceError(f"`{name}`: {text}, by a request that the client reported as rejected")
        await asyncio.sleep(0.05)
