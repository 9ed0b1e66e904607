"""A rejection counts as "not done" only if no other copy of the request can overturn it."""

from __future__ import annotations

from ..client import LockOptions
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..failure import expect
from ..mock_server import CUT, Handler, Request, Response, always, healthy, per_lock, problem, scripted
from .retries import AT_QUOTA, HELD

#: Rejections that a request gets with or without a wait, and that the cluster does not record.
REJECTIONS = {"superseded": 412, "deadlock": 409, "not-held": 409, "queue-full": 429, "holders-full": 429}


def _after_lost_copy(rejection: Response, confirmation: Handler) -> Handler:
    def respond(request: Request) -> Response:
        if not request.is_acquire:
            return healthy(request)
        return confirmation(request) if request.body.get("wait_ms") == 1 else rejection

    return scripted(CUT, then=respond)


@scenario("a rejection is confirmed if another copy is unresolved", MOCK)
async def confirmed(context: Context) -> None:
    client, node = await context.mock_client()
    for wait in (0, 600):
        for kind, status in (REJECTIONS | ({} if wait else {"permit-limit-differs": 409})).items():
            rejection = problem(kind, status)
            node.reset(_after_lost_copy(rejection, always(rejection)))
            event = await client.lock_and_release("a", LockOptions(wait=wait))
            expect(f"the result with a wait of {wait} s", event.outcome, f"refused {kind}")
            first, last = node.acquires[0].body, node.acquires[-1].body
            expect(f"the request after `{kind}`", (last["request_id"], last.get("wait_ms")), (first["request_id"], 1))


@scenario("a rejection of a waiting request is confirmed after a broken stream", MOCK)
async def confirmed_wait(context: Context) -> None:
    streams = _after_lost_copy(problem("deadlock", 409), healthy)

    def respond(request: Request) -> Response:
        # A client may try a request without a wait first.
        is_first_try = request.is_acquire and not request.body.get("wait_ms")
        return problem("lock-held", 409) if is_first_try else streams(request)

    client, _ = await context.mock_client(respond)
    event = await client.lock_and_release("a", LockOptions(wait=600))
    expect("the result after the lost copy was granted", event.outcome, "held")


@scenario("a rejection that cannot be confirmed has an unknown outcome", MOCK)
async def unconfirmed(context: Context) -> None:
    for wait in (0, 600):
        handler = _after_lost_copy(problem("superseded", 412), always(problem("quota-exceeded", 429)))
        client, _ = await context.mock_client(handler)
        await client.lock("a", options=LockOptions(wait=wait)).refused("unknown")


@scenario("a rejection is confirmed only by a decision on the lock", MOCK, languages=WITH_CALLS)
async def confirmed_by_decision(context: Context) -> None:
    client, node = await context.mock_client()
    for confirmation, outcome, text in (
        (problem("wait-timeout", 409), "refused held", "held by b"),
        (problem("lease-gone", 410), "refused held", "held by b"),
        (problem("superseded", 412), "refused held", "held by b"),
        (problem("unauthenticated", 401), "refused unknown", "may still"),
        (problem("forbidden", 403), "refused unknown", "may still"),
        (AT_QUOTA, "refused unknown", "may still"),
        (None, "held", ""),
    ):
        # After an unknown outcome, a client may resend that request in the background to undo it.
        name = f"lock-{len(client.locks)}"
        handler = _after_lost_copy(HELD, always(confirmation) if confirmation else healthy)
        node.reset(per_lock({name: handler}))
        (await client.lock_and_release(name)).expect(f"after {confirmation}", outcome, text)
        first, *others = [request.body for request in node.acquires if request.lock == name]
        expect("the retry and the confirmation", others[:2], [first, first | {"wait_ms": 1}])


@scenario("a rejection of the only copy needs no confirmation", MOCK)
async def single_copy(context: Context) -> None:
    client, node = await context.mock_client(always(problem("superseded", 412)))
    for wait in (0, 600):
        await client.lock("a", options=LockOptions(wait=wait)).refused("superseded")
    expect("the number of requests", len(node.requests), 2)
