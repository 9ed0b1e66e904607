"""A rate rejection slows a call down until its deadline. Every other 429 is final."""

from __future__ import annotations

from itertools import pairwise

from ..client import LockOptions
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..failure import TimingError, expect
from ..mock_server import CUT, Request, Response, always, healthy, problem, scripted

HELD = problem("lock-held", 409)
#: A timeout or a wait, as a fraction of the scenario's TTL, so that a retry on a slow host has more time.
LIMIT_FRACTION = 0.25


def limited(retry_after_ms: int = 1) -> Response:
    return problem("quota-exceeded", 429, retry_after_ms=retry_after_ms)


@scenario("rate limit: an acquire is retried at the same node, after the given time", MOCK)
async def same_node(context: Context) -> None:
    node, other = await context.mock_server(scripted(limited(100), limited(100))), await context.mock_server()
    client = await context.client(f"{node.endpoint},{other.endpoint}")
    expect("the result of the acquire", (await client.lock_and_release("a")).outcome, "held")
    expect("the bodies of its attempts", [request.body for request in node.acquires], [node.acquires[0].body] * 3)
    expect("the requests at the other node", other.requests, [])
    # Timers and timestamps are rounded to milliseconds.
    gaps = [later.at - earlier.at for earlier, later in pairwise(node.acquires)]
    expect(f"whether the gaps of {gaps} ms last 100 ms", min(gaps) >= 98, True)


@scenario("rate limit: a rejection is no copy of the request, and needs `retry_after_ms` for a retry", MOCK)
async def final_rejections(context: Context) -> None:
    # After a copy that may still arrive, the client would confirm `lock-held` with a third request.
    client, node = await context.mock_client(scripted(limited(), HELD))
    expect("the result of the acquire", (await client.lock_and_release("a")).outcome, "refused held")
    expect("the number of its attempts", len(node.requests), 2)

    for wait in (0, 60):
        node.reset(always(problem("quota-exceeded", 429)))
        event = await client.lock_and_release("a", LockOptions(wait=wait))
        expect(f"the result with a wait of {wait} s", event.outcome, "refused quota-exceeded")
        # The quota for streams may be the cause, so a plain request follows a rejected stream.
        are_streams = [request.is_stream for request in node.requests]
        expect("whether its attempts are streams", are_streams, [True, False] if are_streams[0] else [False])


@scenario("rate limit: every kind of request is retried unchanged", MOCK, languages=WITH_CALLS)
async def every_request(context: Context) -> None:
    client, node = await context.mock_client(scripted(limited(), limited()))
    expect("the result of `inspect`", (await client.inspect("a")).outcome, "sees")
    expect("the number of its attempts", len(node.requests), 3)

    results = {"status": "ok", "force-release": "ok", "release-holder": "ok", "watch": "7", "once": "ran"}
    for method, result in results.items():
        # The body of `once` has the time of its start, which selects the tick.
        node.reset(scripted(limited(20), limited(20)))
        expect(f"the result of `{method}`", (await client.call(method, "a")).outcome, f"returned {result}")
        sent = [(request.path, request.body) for request in node.acquires or node.requests]
        expect("its attempts", sent, [sent[0]] * 3)


@scenario("rate limit: the rejection is reported at the end of the timeout or the wait", MOCK, languages=WITH_CALLS)
async def deadline(context: Context) -> None:
    limit = context.ttl * LIMIT_FRACTION
    for timeout, wait in ((limit, 0), (60, limit)):
        client, node = await context.mock_client(always(limited()), DRIVER_TIMEOUT=str(timeout))
        event = await client.lock("a", options=LockOptions(wait=wait)).refused("quota-exceeded")
        seconds = (event.at - node.requests[0].at) / 1000
        if not limit / 2 < seconds < 2 * limit:
            raise TimingError(f"{client}: gave up after {seconds} s; expected about {limit} s")


@scenario("rate limit: a wait outlasts the timeout, and sends only its rest", MOCK, languages=WITH_CALLS)
async def long_wait(context: Context) -> None:
    timeout_ms = context.ttl * LIMIT_FRACTION * 1000
    pause = limited(round(timeout_ms * 1.1))
    # A client may try a plain request before it opens a stream.
    plain, stream = scripted(pause, then=always(HELD)), scripted(pause)

    def respond(request: Request) -> Response:
        if not request.is_acquire:
            return healthy(request)
        return stream(request) if request.is_stream else plain(request)

    client, node = await context.mock_client(respond, DRIVER_TIMEOUT=str(timeout_ms / 1000))
    expect("the result of the acquire", (await client.lock_and_release("a", LockOptions(wait=600))).outcome, "held")
    first, second = (request.body for request in node.acquires[-2:])
    expect("the request id of the retry", second["request_id"], first["request_id"])
    saved_ms = first["wait_ms"] - second["wait_ms"]
    expect(f"whether the {saved_ms} ms by which it waits less exceed the timeout", saved_ms > timeout_ms, True)


@scenario("rate limit: an ambiguous attempt stays unknown until a response", MOCK, languages=WITH_CALLS)
async def ambiguous(context: Context) -> None:
    timeout = context.ttl * LIMIT_FRACTION
    client, _ = await context.mock_client(scripted(CUT, limited()), DRIVER_TIMEOUT=str(timeout))
    expect("the result of the acquire", (await client.lock_and_release("a")).outcome, "held")

    # The first delay allows retries until the timeout, and the second allows none.
    for retry_after_ms in (1, 10_000):
        client, _ = await context.mock_client(
            scripted(CUT, then=always(limited(retry_after_ms))), DRIVER_TIMEOUT=str(timeout)
        )
        event = await client.lock("a", options=LockOptions()).refused("unknown")
        if retry_after_ms > timeout * 1000:
            expect(f"whether `{event}` names the rejection", "quota-exceeded" in str(event), True)
