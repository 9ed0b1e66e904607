"""An operator replaces the cluster behind all endpoints: with a restore, or with an empty one."""

from __future__ import annotations

import asyncio

from testbed import eventually_async, in_thread

from ..client import SLOW_HOST_ERRORS, LockOptions
from ..clock import now
from ..context import LONG, PRIVATE, WITH_CALLS, Context, scenario
from ..dev_cluster import DevCluster
from ..failure import ConformanceError, TimingError, expect
from ..workload import (
    Workload,
    change_reason,
    cluster_ids,
    expect_granted,
    expect_lost,
    expect_unreachable,
    occupy,
)

#: A call may stop this fraction of its timeout early, because no further attempt fits.
EARLY_FRACTION = 0.5


@scenario("a restore keeps locks and waits, and the old cluster is not used again", PRIVATE)
async def restore(context: Context) -> None:
    old = context.cluster
    proxy, endpoint = await context.proxy(old.nodes[0].port)
    client = await context.impatient_client(endpoint)
    workload = await Workload.start(context, client, context.ttl)

    context.cluster = await context.restore_cluster("--first-restore")
    proxy.redirect(context.cluster.nodes[0].port)
    await workload.outlast_ttl()
    await workload.hand_over()

    both_ids = await cluster_ids(context, old)
    proxy.redirect(old.nodes[0].port)
    if context.is_library:
        await expect_unreachable(client.lock(context.name("old"), options=LockOptions(LONG)), *both_ids)
    await expect_lost(context, workload.holder, *both_ids)


@scenario("an emptied cluster ends a hold and a wait, and serves the next call", PRIVATE)
async def emptied(context: Context) -> None:
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.impatient_client(endpoint)
    # In a library, the wait ends the hold at once. The holder of the CLI is another process.
    workload = await Workload.start(context, client, LONG if context.is_library else 2 * context.ttl)

    old_id = await in_thread(context.cluster.cluster_id)
    await in_thread(context.cluster.start_empty)
    new_id = await in_thread(context.cluster.cluster_id)
    await expect_unreachable(workload.waiter, f"the endpoints now belong to cluster {new_id}, not to cluster {old_id}")
    await expect_lost(context, workload.holder, old_id, new_id)

    # Nothing is sent to the new cluster for the old locks and requests, not even a release.
    if context.is_library:
        workload.holder.request_release()
        await workload.holder.next("gone")
    await asyncio.sleep(context.timeout)
    with_new_id = [head.splitlines()[0] for head in proxy.request_heads if f"oarlock-cluster: {new_id}" in head]
    expect("the requests with the new cluster ID", with_new_id, [])
    expect("the grants of the new cluster", (await context.lock_state(*workload.waiter.names))["token_ceiling"], 0)

    await expect_granted(context, client, "next")


@scenario("an emptied cluster rejects a call for its whole timeout, and serves the next", PRIVATE, on_command=False)
async def emptied_before_call(context: Context) -> None:
    empty = await context.start_cluster()
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.impatient_client(endpoint)
    holder = client.lock(context.name(), options=LockOptions(LONG))
    await holder.held()

    reason = await change_reason(context, empty)
    context.cluster = empty
    proxy.redirect(empty.nodes[0].port)
    # A call that finds its pooled connection closed has not been rejected for its whole timeout.
    await asyncio.sleep(context.timeout / 2)
    began = now()
    lock = client.lock(context.name("first"), options=LockOptions(LONG))
    refused = await lock.refused(*SLOW_HOST_ERRORS)
    lock.expect_text(refused, reason)
    if refused.at - began < (1 - EARLY_FRACTION) * context.timeout * 1000:
        raise ConformanceError(f"{lock}: changed the cluster after {refused.at - began} ms, before its timeout")

    await expect_lost(context, holder, reason)
    await expect_granted(context, client, "next")


@scenario("an emptied cluster ends a watch", PRIVATE, languages=WITH_CALLS)
async def emptied_during_watch(context: Context) -> None:
    empty = await context.start_cluster()
    proxy, endpoint = await context.proxy(context.cluster.nodes[0].port)
    client = await context.impatient_client(endpoint)
    await expect_granted(context, client, "first")
    watch = asyncio.ensure_future(client.call("watch", context.name()))
    await eventually_async("the watch has started", lambda: any("watch" in head for head in proxy.request_heads))

    reason = await change_reason(context, empty)
    context.cluster = empty
    proxy.redirect(empty.nodes[0].port)
    try:
        event = await asyncio.wait_for(watch, 3 * context.ttl)
    except TimeoutError:
        raise TimingError(f"{client}: the watch has not ended") from None
    if event.outcome != "refused unreachable" or reason not in str(event):
        raise TimingError(f"{client}: the watch reported `{event}`; expected unreachable, with `{reason}`")


@scenario("a restart of `oarlock dev` causes no error", PRIVATE)
async def dev_restarted(context: Context) -> None:
    context.cluster = dev = context.own(DevCluster())
    await in_thread(dev.start)
    client = await context.client()
    name = context.name()
    await occupy(context, name)
    waiter = client.lock(name, options=LockOptions(LONG, wait=600))
    await context.until_queue(name, 1)

    await in_thread(dev.stop)
    await in_thread(dev.start)
    await expect_granted(context, client, "next")
    await waiter.held()
    await waiter.release()
