"""Unreachable endpoints, and the accepted formats of endpoints."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator

from ..client import LockOptions
from ..context import LONG, Context, scenario
from ..failure import ConformanceError

#: A host name that fails to resolve without a DNS query, because one of its labels is too long.
UNKNOWN_NAME = "x" * 64 + ".invalid:7400"


@contextlib.contextmanager
def _closed_port() -> Iterator[str]:
    """Yields an endpoint that refuses connections. Its port stays bound, so nothing else uses
    it.
    """
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{taken.getsockname()[1]}"


async def _try(context: Context, endpoints: str) -> None:
    client = await context.client(endpoints)
    lock = client.lock(context.name(), options=LockOptions(LONG, wait=600))
    await lock.held()
    await lock.release()


@scenario("one endpoint is unreachable")
async def wrong(context: Context) -> None:
    good = context.cluster.nodes[1].endpoint
    with _closed_port() as closed:
        await _try(context, f"{closed},{good}")
        await _try(context, f"{UNKNOWN_NAME},{good}")
        client = await context.client(closed)
        await client.lock(context.name(), options=LockOptions(LONG)).refused("unreachable")


@scenario("endpoints are parsed leniently")
async def written(context: Context) -> None:
    first, second, _ = context.cluster.nodes
    with _closed_port() as closed:
        await _try(context, f" http://{first.endpoint}/ ")
        await _try(context, f"{closed} , {second.endpoint},")


@scenario("an endpoint is an IPv6 address")
async def ipv6(context: Context) -> None:
    try:
        _, endpoint = await context.proxy(context.cluster.nodes[2].port, "::1")
    except OSError as error:
        raise ConformanceError(f"this scenario needs a host with the address ::1: {error}") from error
    await _try(context, f"http://{endpoint}/,")
