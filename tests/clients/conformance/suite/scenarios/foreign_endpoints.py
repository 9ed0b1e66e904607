"""One of the endpoints belongs to another cluster."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from testbed import HOST, Cluster, in_thread, reserve_port

from ..context import LONG, PRIVATE, Context, scenario
from ..dev_cluster import DevCluster
from ..proxy import Proxy
from ..workload import RESTART_ADVICE, Workload, expect_granted, rejection_reason


async def _closed_proxy(context: Context) -> tuple[Proxy, str]:
    """Starts a proxy that closes all connections until it is redirected.

    A client uses the cluster that responds first. On a slow host, that could be any endpoint's.
    """
    proxy, endpoint = await context.proxy(0)
    proxy.cut()
    return proxy, endpoint


async def _fail_over(context: Context, start_foreign: Callable[[], Awaitable[Cluster]], **variables: str) -> None:
    """The first endpoint stops. The second one is foreign, and the third one leads to the client's cluster."""
    own_port = context.cluster.nodes[0].port
    first, first_endpoint = await context.proxy(own_port)
    second, second_endpoint = await _closed_proxy(context)
    third, third_endpoint = await _closed_proxy(context)
    client = await context.client(f"{first_endpoint},{second_endpoint},{third_endpoint}", **variables)
    workload = await Workload.start(context, client, context.ttl)

    second.redirect((await start_foreign()).nodes[0].port)
    third.redirect(own_port)
    await first.end()
    # A new process of the CLI has no cluster yet.
    if context.is_library:
        await workload.acquire_busy_lock().refused("held")
    await workload.outlast_ttl()
    await workload.finish()


@scenario("a failover passes a foreign endpoint", PRIVATE)
async def failover(context: Context) -> None:
    await _fail_over(context, context.start_cluster)


@scenario("a failover passes a foreign endpoint, and both clusters have access tokens", PRIVATE)
async def failover_with_tokens(context: Context) -> None:
    async def start_foreign() -> Cluster:
        foreign = await context.start_cluster()
        await in_thread(foreign.create_admin_token)
        return foreign

    await in_thread(context.cluster.create_admin_token)
    await _fail_over(context, start_foreign, ACCESS_TOKEN=context.cluster.admin_token)


@scenario("a failover passes a drill, which has the client's leases", PRIVATE)
async def failover_past_drill(context: Context) -> None:
    await _fail_over(context, lambda: context.restore_cluster("--drill"))


@scenario("a failover passes `oarlock dev`, which sends no cluster ID", PRIVATE)
async def failover_past_dev(context: Context) -> None:
    async def start_dev() -> Cluster:
        dev = context.own(DevCluster())
        await in_thread(dev.start)
        return dev

    await _fail_over(context, start_dev)


async def _start_beside_foreign(context: Context) -> tuple[Workload, Proxy, Proxy, Cluster]:
    """Starts a workload with two endpoints. Returns it, the own and the foreign proxy, and the foreign cluster."""
    foreign = await context.start_cluster()
    own_proxy, own_endpoint = await context.proxy(
        context.cluster.nodes[0].port, own_port=reserve_port(context.cluster.cleanup)
    )
    foreign_proxy, foreign_endpoint = await _closed_proxy(context)
    client = await context.impatient_client(f"{own_endpoint},{foreign_endpoint}")
    workload = await Workload.start(context, client, LONG)
    foreign_proxy.redirect(foreign.nodes[0].port)
    return workload, own_proxy, foreign_proxy, foreign


async def _finish_after_outage(context: Context, workload: Workload) -> None:
    await workload.finish()
    if context.is_library:
        await expect_granted(context, workload.client, "next")


@scenario("only a foreign endpoint responds, and the own one refuses connections", PRIVATE)
async def outage(context: Context) -> None:
    workload, own_proxy, foreign_proxy, foreign = await _start_beside_foreign(context)
    await own_proxy.end()
    await workload.outlast_timeout(foreign_proxy, await rejection_reason(context, foreign), RESTART_ADVICE)
    await own_proxy.start(HOST, own_proxy.own_port)
    await _finish_after_outage(context, workload)


@scenario("only a foreign endpoint responds, and the own one hangs", PRIVATE)
async def silent_outage(context: Context) -> None:
    workload, own_proxy, foreign_proxy, _ = await _start_beside_foreign(context)
    own_proxy.stall()
    # The waiter would need 12 s to notice that its stream is silent.
    own_proxy.disconnect()
    await workload.outlast_timeout(foreign_proxy)
    own_proxy.heal()
    await _finish_after_outage(context, workload)
