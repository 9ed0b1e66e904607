"""The older forms of requests, for clusters below feature level 7, and pipelines, which need level 8."""

from __future__ import annotations

import math

from ..client import LockOptions
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..failure import expect
from ..mock_server import CUT, Handler, Request, Response, always, healthy, problem, scripted

HOUR_MS = 3_600_000
#: The ways in which a cluster below level 7 rejects a new field.
OLD_CLUSTERS = {
    "an old node": problem("bad-request", 400),
    "a mixed cluster": problem("not-upgraded", 503),
    "a pinned cluster": problem("not-upgraded", 503, feature_level=6),
}


def old_node(unsupported: Response, handler: Handler = healthy) -> Handler:
    """Returns a handler that rejects new fields, and passes all other requests to `handler`."""

    def respond(request: Request) -> Response:
        has_new_id = "/holders/" in request.path and "request_id" in request.body
        has_new_field = request.body.keys() & {"once", "inherited", "enclosing"}
        is_long = request.body.get("wait_ms", 0) > HOUR_MS
        return unsupported if has_new_id or has_new_field or is_long else handler(request)

    return respond


@scenario("old cluster: `once` falls back to a minimum hold time", MOCK, languages=WITH_CALLS)
async def once(context: Context) -> None:
    client, node = await context.mock_client()
    for cluster, unsupported in OLD_CLUSTERS.items():
        node.reset(old_node(unsupported))
        expect(f"the result at {cluster}", (await client.call("once", "a")).outcome, "returned ran")
        current, *older = (request.body for request in node.acquires)
        sent = [(body.get("min_hold_ms"), body["request_id"]) for body in older]
        expect("the minimum hold time and request id of the older form", sent, [(540_000, current["request_id"])])

        # Only an unnamed holder or a minimum hold time shows that another start has the tick.
        for held, outcome in (
            (problem("lock-held", 409, holders=[{"owner": "b"}]), "returned skipped"),
            (problem("lock-held", 409, in_shortest_hold=True), "returned skipped"),
            (problem("lock-held", 409, holders=[{"metadata": {"oarlock.as": "anna"}}]), "refused held"),
            (problem("lock-held", 409, why={"cause": "lock-delay"}), "refused held"),
        ):
            node.reset(old_node(unsupported, always(held)))
            expect(f"the result of {held.body} at {cluster}", (await client.call("once", "a")).outcome, outcome)


@scenario("old cluster: an inherited name is sent only for the locks of its holder", MOCK, languages=WITH_CALLS)
async def inherited_name(context: Context) -> None:
    holder = Response(200, {"leases": [{"lock": "a"}, {"lock": "c", "freeze": "c"}], "waiting": [{"lock": "b"}]})
    client, node = await context.mock_client(AS="run 7", ENCLOSING_LEASES="1e")
    for cluster, unsupported in OLD_CLUSTERS.items():
        node.reset(old_node(unsupported, lambda request: holder if request.method == "GET" else healthy(request)))
        for name in "abcd":
            for wait in (0, 60):
                event = await client.lock_and_release(name, LockOptions(wait=wait))
                expect(f"the result for `{name}` at {cluster}", event.outcome, "held")
                body = node.acquires[-1].body
                sent = (body.get("as"), body.get("inside"), "owner" in body)
                expected = ("run 7", True, False) if name in "ab" else (None, None, True)
                expect("`as`, `inside` and whether there is an owner", sent, expected)


@scenario("old cluster: a long wait is shortened to an hour", MOCK, languages=WITH_CALLS)
async def long_wait(context: Context) -> None:
    def respond(request: Request) -> Response:
        # A client may try a plain request before it waits.
        return problem("lock-held", 409) if request.is_acquire and not request.is_stream else healthy(request)

    client, node = await context.mock_client()
    for cluster, unsupported in OLD_CLUSTERS.items():
        node.reset(old_node(unsupported, respond))
        event = await client.lock_and_release("a", LockOptions(wait=math.inf))
        expect(f"the result at {cluster}", event.outcome, "held")
        current, *older = (request.body for request in node.acquires if request.is_stream)
        expect("the older form", older, [current | {"wait_ms": HOUR_MS}])


@scenario("old cluster: a holder's release or new TTL is sent once without its id", MOCK, languages=WITH_CALLS)
async def without_request_id(context: Context) -> None:
    client, node = await context.mock_client()
    for cluster, unsupported in OLD_CLUSTERS.items():
        for method in ("release-holder", "renew-holder"):
            for response, outcome in ((CUT, "refused unknown"), (problem("bad-request", 400), "refused bad-request")):
                node.reset(old_node(unsupported, always(response)))
                expect(f"the result of `{method}` at {cluster}", (await client.call(method, "b")).outcome, outcome)
                has_ids = ["request_id" in request.body for request in node.requests]
                expect("whether its attempts have a request id", has_ids, [True, False])


@scenario("old cluster: a current cluster never gets an older form", MOCK, languages=WITH_CALLS)
async def current_cluster(context: Context) -> None:
    client, node = await context.mock_client(scripted(problem("not-upgraded", 503, feature_level=7)))
    expect("the result of `once`", (await client.call("once", "a")).outcome, "returned ran")
    expect("the bodies of its attempts", [request.body for request in node.acquires], [node.acquires[0].body] * 2)

    named = await context.client(node.endpoint, AS="run 7")
    for level in (7, 8):
        node.reset(always(problem("bad-request", 400, feature_level=level)))
        events = [
            await named.lock_and_release("a"),
            await client.lock_and_release("a", LockOptions(wait=math.inf)),
            await named.call("once", "a"),
            await named.call("release-holder", "run-7"),
        ]
        expect(f"the results at level {level}", {event.outcome for event in events}, {"refused bad-request"})
        expect("the requests", [request.method for request in node.requests], ["POST"] * len(events))


@scenario("old cluster: a pipeline has no older form, and is retried only at level 8", MOCK, languages=WITH_CALLS)
async def pipeline(context: Context) -> None:
    client, node = await context.mock_client(scripted(problem("not-upgraded", 503, feature_level=8)))
    event = await client.lock_and_release("a", LockOptions(build=7, pipeline="main"))
    expect("the result at level 8", event.outcome, "held")

    for kind, status in (("not-upgraded", 503), ("bad-request", 400)):
        for fields in ({}, {"feature_level": 6}, {"feature_level": 7}):
            for wait in (0, math.inf):
                node.reset(always(problem(kind, status, **fields)))
                event = await client.lock_and_release("a", LockOptions(wait=wait, build=7, pipeline="main"))
                expect(f"the result with {fields}", event.outcome, f"refused {kind}")
                expect("the pipelines", {request.body.get("pipeline") for request in node.requests}, {"main"})
