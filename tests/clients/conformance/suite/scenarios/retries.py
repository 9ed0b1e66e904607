"""Retries and hedging of a single request, and whether its error says that it may have been applied."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from ..client import LockOptions
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..failure import expect
from ..mock_server import CUT, HANG, Handler, Request, Response, always, healthy, per_lock, problem, scripted

HELD = problem("lock-held", 409, lock="a", why={"text": "held by b"})
NO_LEADER = problem("no-leader", 503)
AT_QUOTA = problem("quota-exceeded", 429)


def _error_page(status: int) -> Response:
    return Response(status, "<html>", "text/html")


@scenario("retries: a lost response is retried with the same request ID", MOCK, languages=WITH_CALLS)
async def lost_response(context: Context) -> None:
    node = await context.mock_server(always(HELD))
    client = await context.client(f"{context.refusing_endpoint()},{node.endpoint}")
    expect("the result after a refused connection", (await client.lock_and_release("a")).outcome, "refused held")
    expect("the number of requests, none of which needs a confirmation", len(node.requests), 1)

    for failure in (CUT, _error_page(502)):
        node.reset(scripted(failure, failure))
        expect(f"the result after {failure}", (await client.lock_and_release("a")).outcome, "held")
        request_ids = [request.body["request_id"] for request in node.acquires]
        expect("the request IDs", request_ids, request_ids[:1] * 3)


@scenario("retries: a request is hedged, and the first response wins", MOCK, languages=WITH_CALLS)
async def hedging(context: Context) -> None:
    await asyncio.gather(_second_node_wins(context), _first_node_wins(context))


async def _second_node_wins(context: Context) -> None:
    hung, node = await context.mock_server(always(HANG)), await context.mock_server()
    client = await context.client(f"{hung.endpoint},{node.endpoint}")
    expect("the result of the acquire", (await client.lock_and_release("a")).outcome, "held")
    # The release must avoid the hung node.
    expect("the requests at the hung node", [request.body for request in hung.requests], [node.acquires[0].body])


async def _first_node_wins(context: Context) -> None:
    is_hedged = asyncio.Event()

    def hang(_: Request) -> Response:
        is_hedged.set()
        return HANG

    def respond_late(request: Request) -> Response:
        return HANG if is_hedged.is_set() and request.is_acquire else replace(healthy(request), after=is_hedged)

    slow, hung = await context.mock_server(respond_late), await context.mock_server(hang)
    client = await context.client(f"{slow.endpoint},{hung.endpoint}")
    await client.lock("a", options=LockOptions(ttl=600)).held()


@scenario("retries: a write is unknown only if a copy may have been applied", MOCK, languages=WITH_CALLS)
async def outcomes(context: Context) -> None:
    writes: dict[str, tuple[Handler, str]] = {
        "no-leader": (always(NO_LEADER), "unreachable"),
        "hang": (always(HANG), "unknown"),
        "internal": (always(problem("internal", 500, outcome="unknown")), "unknown"),
        "revoked": (always(problem("unauthenticated", 401, outcome="unknown")), "unknown"),
        "cut-then-no-leader": (scripted(CUT, then=always(NO_LEADER)), "unknown"),
        "cut-then-quota": (scripted(CUT, then=always(AT_QUOTA)), "unknown"),
        "unconfirmed": (scripted(CUT, HELD, then=always(CUT)), "unknown"),
    }
    writes |= {f"page-{status}": (always(_error_page(status)), "unknown") for status in (500, 501, 502, 504, 520)}
    reads = {
        "read-hang": (always(HANG), "unreachable"),
        "read-cut-then-quota": (scripted(CUT, then=always(AT_QUOTA)), "quota-exceeded"),
    }
    cases = writes | reads
    node = await context.mock_server(per_lock({name: handler for name, (handler, _) in cases.items()}))
    client = await context.impatient_client(node.endpoint)
    events = await asyncio.gather(*map(client.lock_and_release, writes), *map(client.inspect, reads))
    for (name, (_, kind)), event in zip(cases.items(), events, strict=True):
        event.expect(name, f"refused {kind}")


@scenario("retries: a request on a pooled connection that breaks may have been applied", MOCK, languages=WITH_CALLS)
async def broken_pooled_connection(context: Context) -> None:
    # An HTTP library may resend such a request without telling its caller.
    node = await context.mock_server()
    client = await context.client(node.endpoint, DRIVER_TIMEOUT=f"{context.timeout / 4:g}")
    for later, wait, outcome in (
        (None, 0, "held"),
        (HELD, 0, "refused held"),
        (AT_QUOTA, 0, "refused unknown"),
        (AT_QUOTA, 0.001, "refused unknown"),
        (NO_LEADER, 0, "refused unknown"),
    ):
        node.reset(healthy)
        (await client.inspect("a")).expect("the call that opens a connection", "sees")
        node.reset(scripted(CUT, then=always(later) if later else healthy))
        event = await client.lock_and_release("a", LockOptions(wait=wait))
        event.expect(f"with a wait of {wait} s and {later}", outcome)


@scenario("retries: a request that is not idempotent is sent once", MOCK, languages=WITH_CALLS)
async def not_idempotent(context: Context) -> None:
    failures = {"cut": always(CUT), "hang": always(HANG)}
    # This timeout exceeds the hedging delay of 3 s.
    client, node = await context.mock_client(per_lock(failures), DRIVER_TIMEOUT=f"{context.ttl:g}")
    for event in await asyncio.gather(*(client.call("force-release", name) for name in failures)):
        event.expect("a force release", "refused unknown")
    expect("the requests", sorted(request.lock for request in node.requests), list(failures))
