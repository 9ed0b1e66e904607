"""`OARLOCK_CLUSTER`, which specifies the cluster ID in advance."""

from __future__ import annotations

from testbed import in_thread

from ..client import LockOptions
from ..context import LONG, PRIVATE, Context, scenario
from ..workload import RESTART_ADVICE, Workload, cluster_ids, expect_foreign, expect_granted, rejection_reason


@scenario("OARLOCK_CLUSTER passes a foreign first endpoint", PRIVATE)
async def foreign_first_endpoint(context: Context) -> None:
    foreign = await context.start_cluster()
    own_id = await in_thread(context.cluster.cluster_id)
    for number, text in enumerate((own_id, f'\ufeff"{own_id.upper()}"\r\n')):
        client = await context.client(f"{foreign.endpoints},{context.cluster.endpoints}", CLUSTER=text)
        await expect_granted(context, client, str(number))


@scenario("OARLOCK_CLUSTER never changes to an unrelated cluster", PRIVATE)
async def never_changes(context: Context) -> None:
    own_port, foreign = context.cluster.nodes[0].port, await context.start_cluster()
    proxy, endpoint = await context.proxy(own_port)
    client = await context.impatient_client(endpoint, CLUSTER=await in_thread(context.cluster.cluster_id))
    workload = await Workload.start(context, client, LONG)

    proxy.redirect(foreign.nodes[0].port)
    await workload.outlast_timeout(proxy, await rejection_reason(context, foreign), RESTART_ADVICE)
    await expect_foreign(context, client, await cluster_ids(context, foreign))

    # Only those calls have failed, so the hold and the wait continue.
    proxy.redirect(own_port)
    await workload.finish()


@scenario("OARLOCK_CLUSTER stays valid across restores, but not for a drill", PRIVATE)
async def across_restores(context: Context) -> None:
    first_id = await in_thread(context.cluster.cluster_id)
    drill = await context.restore_cluster("--drill")
    for _ in range(2):
        context.cluster = await context.restore_cluster("--first-restore")

    client = await context.client(f"{drill.endpoints},{context.cluster.endpoints}", CLUSTER=first_id)
    await expect_granted(context, client, "first")
    await expect_granted(context, client, "second")


@scenario("OARLOCK_CLUSTER is not sent again once the client has followed a restore", PRIVATE, on_command=False)
async def second_restore(context: Context) -> None:
    source_id = await in_thread(context.cluster.cluster_id)
    first, second = [await context.restore_cluster("--first-restore") for _ in range(2)]
    proxy, endpoint = await context.proxy(first.nodes[0].port)
    client = await context.impatient_client(endpoint, CLUSTER=source_id)
    context.cluster = first
    await expect_granted(context, client, "first")

    # The second restore would accept the named ID, but lacks the locks of the first restore.
    proxy.redirect(second.nodes[0].port)
    for _ in range(2):
        await expect_foreign(context, client, await cluster_ids(context, second))


@scenario("OARLOCK_CLUSTER is invalid or empty", on_fake=False)
async def invalid(context: Context) -> None:
    for text in ("production", "a" * 31, "g" * 32):
        client = await context.client(CLUSTER=text)
        lock = client.lock(context.name(), options=LockOptions(LONG))
        lock.expect_text(await lock.refused("settings"), "OARLOCK_CLUSTER")
    await expect_granted(context, await context.client(CLUSTER=""), "unset")
