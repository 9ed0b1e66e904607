"""A host name whose current or former addresses belong to another cluster."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Self

from testbed import reserve_port

from ..client import LockOptions
from ..context import LONG, PRIVATE, Context, scenario
from ..name_server import HOST_NAMES, NameServer
from ..proxy import Proxy
from ..workload import RESTART_ADVICE, Workload, expect_granted, expect_lost, expect_unreachable, rejection_reason

#: The first address of the name, and the one to which the client's cluster moves.
OLD_ADDRESS, NEW_ADDRESS = "127.0.0.1", "127.0.0.2"
#: The duration of a lookup in seconds. A client uses its kept addresses after 100 ms.
SLOW_LOOKUP_SECONDS = 0.3


@dataclass(frozen=True)
class NamedEndpoint:
    """An endpoint with a host name, which resolves to a proxy in front of the client's cluster."""

    context: Context
    dns: NameServer
    old_address: Proxy

    @classmethod
    async def start(cls, context: Context) -> Self:
        """Starts the name server and the proxy."""
        dns = await context.name_server()
        port = reserve_port(context.cluster.cleanup)
        old_address, _ = await context.proxy(context.cluster.nodes[0].port, OLD_ADDRESS, port)
        return cls(context, dns, old_address)

    def __str__(self) -> str:
        return f"{HOST_NAMES[0]}:{self.old_address.own_port}"

    async def listen_at_new_address(self) -> None:
        """Makes the client's cluster reachable at `NEW_ADDRESS`."""
        await self.context.proxy(self.context.cluster.nodes[0].port, NEW_ADDRESS, self.old_address.own_port)


@scenario("DNS is slow, and a kept address leads to another cluster", PRIVATE)
async def kept_address_while_slow(context: Context) -> None:
    endpoint, foreign = await NamedEndpoint.start(context), await context.start_cluster()
    workload = await Workload.start(context, await context.dns_client(endpoint.dns, str(endpoint)), context.ttl)

    await endpoint.listen_at_new_address()
    endpoint.dns.addresses, endpoint.dns.delay = [NEW_ADDRESS], SLOW_LOOKUP_SECONDS
    endpoint.old_address.redirect(foreign.nodes[0].port)
    await workload.acquire_busy_lock().refused("held")
    await workload.outlast_ttl()
    await workload.finish()


@scenario("DNS fails, and a kept address leads to another cluster", PRIVATE)
async def kept_address_while_failing(context: Context) -> None:
    endpoint, foreign = await NamedEndpoint.start(context), await context.start_cluster()
    workload = await Workload.start(context, await context.impatient_client(str(endpoint), endpoint.dns), LONG)

    endpoint.dns.fail()
    endpoint.old_address.redirect(foreign.nodes[0].port)
    await workload.outlast_timeout(endpoint.old_address, await rejection_reason(context, foreign), RESTART_ADVICE)

    await endpoint.listen_at_new_address()
    endpoint.dns.addresses = [NEW_ADDRESS]
    endpoint.dns.heal()
    await workload.finish()


@scenario("DNS lists a foreign and a dead address", PRIVATE)
async def foreign_and_dead_address(context: Context) -> None:
    endpoint, foreign = await NamedEndpoint.start(context), await context.start_cluster()
    endpoint.dns.addresses = [OLD_ADDRESS, NEW_ADDRESS]
    workload = await Workload.start(context, await context.impatient_client(str(endpoint), endpoint.dns), LONG)

    endpoint.old_address.redirect(foreign.nodes[0].port)
    await workload.outlast_timeout(endpoint.old_address, await rejection_reason(context, foreign), RESTART_ADVICE)

    # The foreign address stays, so the client must pass it.
    await endpoint.listen_at_new_address()
    await workload.finish()


@scenario("DNS lists only addresses of another cluster", PRIVATE)
async def only_foreign_addresses(context: Context) -> None:
    endpoint, foreign = await NamedEndpoint.start(context), await context.start_cluster()
    workload = await Workload.start(context, await context.impatient_client(str(endpoint), endpoint.dns), LONG)

    await context.proxy(foreign.nodes[0].port, NEW_ADDRESS, endpoint.old_address.own_port)
    endpoint.dns.addresses = [OLD_ADDRESS, NEW_ADDRESS]
    endpoint.old_address.redirect(foreign.nodes[0].port)
    await workload.outlast_timeout(endpoint.old_address, await rejection_reason(context, foreign), RESTART_ADVICE)

    endpoint.old_address.redirect(context.cluster.nodes[0].port)
    await workload.finish()


@scenario('DNS says "no such name", which replaces the kept addresses', PRIVATE)
async def no_such_name(context: Context) -> None:
    endpoint = await NamedEndpoint.start(context)
    client = await context.impatient_client(str(endpoint), endpoint.dns)
    lock = client.lock(context.name(), options=LockOptions(context.ttl))
    await lock.held()

    # The old address still works. If the first lookup is slow, the client may use it once more.
    endpoint.dns.addresses = []
    endpoint.old_address.disconnect()
    await asyncio.sleep(context.ttl / 2)
    endpoint.old_address.disconnect()
    await expect_lost(context, lock)
    unresolved = client.lock(context.name("unresolved"), options=LockOptions(LONG))
    await expect_unreachable(unresolved, f"the DNS lookup of {HOST_NAMES[0]} failed")

    endpoint.dns.addresses = [OLD_ADDRESS]
    await expect_granted(context, client, "next")
