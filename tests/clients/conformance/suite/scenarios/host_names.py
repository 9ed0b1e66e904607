"""Endpoints with host names, whose lookups are slow, hang or fail."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from ..client import LockOptions
from ..context import LONG, Context, scenario
from ..failure import ConformanceError
from ..name_server import HOST_NAMES, NameServer

#: The duration of a lookup if the first name server is down, with the resolver's defaults.
SLOW_LOOKUP_SECONDS = 5.0

Fault = Callable[[NameServer], None]


def _endpoints(*ports: int) -> str:
    """Returns one endpoint for each port, with different host names."""
    return ",".join(f"{host}:{port}" for host, port in zip(HOST_NAMES, ports, strict=False))


@scenario("DNS lookups take 5 s", on_fake=False)
async def slow_lookups(context: Context) -> None:
    dns = await context.name_server()
    dns.delay = SLOW_LOOKUP_SECONDS
    first, second, _ = context.cluster.nodes
    single = await context.dns_client(dns, _endpoints(first.port))
    multiple = await context.dns_client(dns, _endpoints(first.port, second.port))
    locks = [
        single.lock(context.name("single"), options=LockOptions(LONG)),
        multiple.lock(context.name("multiple"), options=LockOptions(LONG, wait=10)),
    ]
    for lock in locks:
        await lock.held()
    dns.delay = 0
    for lock in locks:
        await lock.release()


async def holder_fails_over(fault: Fault, context: Context) -> None:
    dns = await context.name_server()
    first, _ = await context.proxy(context.cluster.nodes[0].port)
    second, _ = await context.proxy(context.cluster.nodes[1].port)
    client = await context.dns_client(dns, _endpoints(first.own_port, second.own_port))
    lock = client.lock(context.name(), options=LockOptions(context.ttl))
    await lock.held()

    # The client needs the address of a node that it has had no reason to connect to.
    fault(dns)
    await first.end()
    await asyncio.sleep(context.ttl)
    await lock.release()
    dns.heal()


async def waiter_takes_over(fault: Fault, context: Context) -> None:
    name = context.name()
    dns = await context.name_server()
    client = await context.dns_client(dns, _endpoints(context.cluster.nodes[0].port))
    other = await context.client()
    lock = other.lock(name, options=LockOptions(LONG))
    await lock.held()
    waiter = client.lock(name, options=LockOptions(context.ttl, wait=600))
    await context.until_queue(name, 1)

    # The waiter's only connection carries its wait, so its first renewal needs a new one.
    fault(dns)
    await lock.release()
    await waiter.held()
    await asyncio.sleep(context.ttl)
    await waiter.release()
    dns.heal()


async def error_names_lookup(fault: Fault, result: str, context: Context) -> None:
    dns = await context.name_server()
    fault(dns)
    client = await context.dns_client(dns, _endpoints(context.cluster.nodes[0].port))
    lock = client.lock(context.name(), options=LockOptions(LONG))
    refused = await lock.refused("unreachable")
    expected = f"the DNS lookup of {HOST_NAMES[0]} {result}"
    if expected not in str(refused):
        raise ConformanceError(f"{lock}: reported `{refused}`, which lacks `{expected}`")
    dns.heal()


for _title, _fault, _result in [
    ("DNS fails", NameServer.fail, "failed"),
    ("DNS hangs", NameServer.hang, "has not finished"),
]:
    scenario(f"{_title}, and a holder loses its node", on_fake=False)(partial(holder_fails_over, _fault))
    scenario(f"{_title}, and a waiter gets the lock", on_fake=False)(partial(waiter_takes_over, _fault))
    scenario(f"{_title}, and the error names the lookup", on_fake=False)(partial(error_names_lookup, _fault, _result))
