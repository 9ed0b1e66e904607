"""The ways in which the event stream of a wait can end, or be rejected."""

from __future__ import annotations

import asyncio
import math
from dataclasses import replace

from ..client import LockOptions
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..failure import expect
from ..mock_server import (
    Handler,
    MockServer,
    Request,
    Response,
    always,
    event_stream,
    healthy,
    per_lock,
    problem,
    scripted,
)
from .retries import AT_QUOTA, HELD, NO_LEADER

WAIT = LockOptions(wait=600)
#: The longest wait of one request, which is about ten years.
WAIT_MS_MAX = 3_660 * 86_400_000
BY_PROXY = Response(503, "no streams", "text/plain")


def _held_lock(waits: Handler) -> Handler:
    """Returns a handler that rejects an acquire without a wait, which a client may try first."""

    def respond(request: Request) -> Response:
        if not request.is_acquire:
            return healthy(request)
        return waits(request) if "wait_ms" in request.body else HELD

    return respond


def _waits(node: MockServer) -> list[Request]:
    return [request for request in node.acquires if "wait_ms" in request.body]


def _ends_with(kind: str, status: int, **fields: object) -> Handler:
    """Returns a handler that rejects the first wait in its stream, and grants the next one."""
    return _held_lock(scripted(event_stream("refused", problem(kind, status, **fields).body)))


@scenario("streams: only a dropped waiter queues again, with a new request ID", MOCK, languages=WITH_CALLS)
async def ended_waits(context: Context) -> None:
    client, node = await context.mock_client(_ends_with("lease-gone", 410, how="abandoned"))
    expect("the result of a dropped wait", (await client.lock_and_release("a", WAIT)).outcome, "held")
    expect("the number of request IDs", len({request.body["request_id"] for request in _waits(node)}), 2)

    node.reset(_ends_with("lease-gone", 410, how="released"))
    expect("the result of a released wait", (await client.lock_and_release("a", WAIT)).outcome, "refused lease-gone")
    expect("the number of waits", len(_waits(node)), 1)

    node.reset(_ends_with("wait-timeout", 409, lock="a", why={"text": "held by b"}))
    (await client.lock_and_release("a", WAIT)).expect("a wait that timed out", "refused wait-timeout", "held by b")
    expect("the releases", [request for request in node.requests if request.method == "DELETE"], [])


@scenario("streams: an unlimited wait is one request, and its late grant is renewed", MOCK, languages=WITH_CALLS)
async def unlimited_wait(context: Context) -> None:
    def grant_late(request: Request) -> Response:
        node.handler = _held_lock(healthy)
        lease = healthy(replace(request, headers={})).body
        assert isinstance(lease, dict), "a plain request gets JSON"
        return event_stream("granted", lease | {"remaining_ms": 1})

    client, node = await context.mock_client(_held_lock(grant_late))
    held = await client.lock("a", options=LockOptions(wait=math.inf)).held()
    expect("the waits", [request.body["wait_ms"] for request in _waits(node)], [WAIT_MS_MAX])
    is_renewed = any(request.is_renewal and request.at <= held.at for request in node.requests)
    expect("whether the grant was renewed before its use", is_renewed, True)


@scenario("streams: a rejected stream may have been queued until a final response", MOCK, languages=WITH_CALLS)
async def rejected_streams(context: Context) -> None:
    # The response to the stream, the response to all later waits, and the result.
    cases = {
        "timeout": (problem("timeout", 503, outcome="unknown"), always(AT_QUOTA), "refused unknown"),
        "quota": (problem("quota-exceeded", 429, outcome="unknown"), always(AT_QUOTA), "refused unknown"),
        "not-done": (NO_LEADER, always(AT_QUOTA), "refused quota-exceeded"),
        "proxy-then-quota": (BY_PROXY, always(AT_QUOTA), "refused unknown"),
        "proxy-then-no-leader": (BY_PROXY, always(NO_LEADER), "refused unknown"),
        "proxy-then-timeout": (BY_PROXY, always(problem("wait-timeout", 409)), "refused wait-timeout"),
        "proxy-then-grant": (BY_PROXY, healthy, "held"),
    }
    handlers = {name: _held_lock(scripted(first, then=later)) for name, (first, later, _) in cases.items()}
    node = await context.mock_server(per_lock(handlers))
    client = await context.impatient_client(node.endpoint)
    events = await asyncio.gather(*(client.lock_and_release(name, LockOptions(wait=0.001)) for name in cases))
    for (name, (*_, outcome)), event in zip(cases.items(), events, strict=True):
        event.expect(name, outcome)

    # Nodes limit streams separately from plain requests.
    attempts = [request for request in _waits(node) if request.lock == "proxy-then-grant"]
    expect("whether the attempts are streams", [request.is_stream for request in attempts], [True, False])
    expect("the request ID of the retry", attempts[1].body["request_id"], attempts[0].body["request_id"])
