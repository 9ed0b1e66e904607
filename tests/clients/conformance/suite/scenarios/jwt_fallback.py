"""The fallback to the last accepted JWT, while the cluster does not know the issuer's new signing key."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

from testbed import eventually_async

from ..client import LockOptions
from ..context import LONG, MOCK, WITH_CALLS, Context, scenario
from ..failure import expect
from ..mock_server import Handler, Request, Response, always, event_stream, healthy, problem
from .credentials import replace_file
from .id_tokens import UNAUTHENTICATED, jwt

#: JWTs of five signing keys. `SAME_ID` stands for a new key that has the id of the old one.
OLD, SAME_ID = jwt(0), jwt(1)
NEW, NEWER, THIRD = jwt(2, key="new"), jwt(3, key="new"), jwt(4, key="third")
FOURTH, FIFTH = jwt(5, key="fourth"), jwt(6, key="fifth")
FORBIDDEN = problem("forbidden", 403)


def accepts(token: str, rejection: Response = UNAUTHENTICATED) -> Handler:
    return lambda request: healthy(request) if request.token == token else rejection


class KeyRotation:
    """A client that starts with `OLD` in its token file, and a node that accepts only `OLD`."""

    async def start(self, context: Context) -> KeyRotation:
        self.path = f"{context.cluster.directory}/token-{id(context)}"
        replace_file(self.path, OLD)
        self.client, self.node = await context.mock_client(accepts(OLD), TOKEN_FILE=self.path)
        await self.expect_tokens(OLD)
        return self

    async def rotate(self, token: str) -> None:
        """Rewrites the token file, and makes the client reload it."""
        replace_file(self.path, token)
        # The 401 causes the reload. The 403 must end the call without a fallback or an acceptance.
        handler = self.node.handler
        self.node.reset(lambda request: FORBIDDEN if request.token == token else UNAUTHENTICATED)
        expect("the result of a forbidden request", (await self.client.inspect("a")).outcome, "refused forbidden")
        expect("the token of its last attempt", self.node.requests[-1].token, token)
        self.node.reset(handler)

    async def expect_tokens(self, *tokens: str, outcome: str = "sees") -> None:
        """Sends one request, and checks the token of each attempt."""
        self.node.requests.clear()
        expect("the result of `inspect`", (await self.client.inspect("a")).outcome, outcome)
        expect("the tokens of its attempts", tuple(request.token for request in self.node.requests), tokens)

    @contextlib.asynccontextmanager
    async def slow_request(self, handler: Handler) -> AsyncIterator[None]:
        """Sends a request whose first attempt gets the handler's response after the block. It must succeed."""
        resume, usual = asyncio.Event(), self.node.handler
        self.node.reset(lambda request: replace(handler(request), after=resume))
        result = asyncio.ensure_future(self.client.inspect("slow"))
        try:
            await eventually_async("the slow request has arrived", lambda: bool(self.node.requests))
            self.node.reset(usual)
            yield
            self.node.requests.clear()
            resume.set()
            expect("the result of the slow request", (await result).outcome, "sees")
        finally:
            result.cancel()


@scenario("JWT fallback: a JWT of an unknown key is replaced by the accepted one, until a new one comes", MOCK)
async def unknown_key(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    await rotation.rotate(NEW)
    expect("the result of the acquire", (await rotation.client.lock_and_release("a")).outcome, "held")
    tokens = [request.token for request in rotation.node.requests if not request.is_renewal]
    expect("the tokens until the release", tokens, [NEW, OLD, OLD])

    # A rejected JWT does not displace the accepted one, even if it has the same key id.
    for token in (NEWER, SAME_ID, NEW):
        await rotation.rotate(token)
        await rotation.expect_tokens(token, OLD)


@scenario("JWT fallback: it also starts while the cluster fetches the key", MOCK)
async def key_pending(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    await rotation.rotate(NEW)
    rotation.node.handler = accepts(OLD, problem("jwt-undecided", 503, auth_error="jwt-key-pending"))
    await rotation.expect_tokens(NEW, OLD)


@scenario("JWT fallback: the token file is reloaded first", MOCK)
async def reload_first(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    await rotation.rotate(NEW)

    def rewrite_and_respond(request: Request) -> Response:
        replace_file(rotation.path, NEWER)
        return accepts(OLD)(request)

    rotation.node.handler = rewrite_and_respond
    await rotation.expect_tokens(NEW, NEWER, OLD)


@scenario("JWT fallback: a second rotation falls back to the second key", MOCK)
async def second_rotation(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    rotation.node.handler = accepts(NEW)
    await rotation.rotate(NEW)
    await rotation.expect_tokens(NEW)
    await rotation.rotate(THIRD)
    await rotation.expect_tokens(THIRD, NEW)


@scenario("JWT fallback: a revocation ends access after one extra request", MOCK)
async def revocation(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    await rotation.rotate(NEW)
    rotation.node.handler = always(FORBIDDEN)
    await rotation.expect_tokens(NEW, outcome="refused forbidden")
    rotation.node.handler = always(UNAUTHENTICATED)
    await rotation.expect_tokens(NEW, OLD, outcome="refused unauthenticated")
    await rotation.expect_tokens(OLD, outcome="refused unauthenticated")


@scenario("JWT fallback: an access token discards the accepted JWT", MOCK)
async def access_token(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    await rotation.rotate(NEW)
    await rotation.expect_tokens(NEW, OLD)
    await rotation.rotate("access-token")
    await rotation.expect_tokens("access-token", outcome="refused unauthenticated")
    rotation.node.handler = accepts("access-token")
    await rotation.expect_tokens("access-token")
    await rotation.rotate(NEWER)
    await rotation.expect_tokens(NEWER, outcome="refused unauthenticated")


@scenario("JWT fallback: a slow success accepts its own JWT, unless a later one is", MOCK, languages=WITH_CALLS)
async def slow_success(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    await rotation.rotate(NEW)
    async with rotation.slow_request(healthy):
        await rotation.rotate(THIRD)
        await rotation.expect_tokens(THIRD, OLD)
    rotation.node.handler = accepts(NEW)
    await rotation.expect_tokens(NEW)

    async with rotation.slow_request(healthy):
        rotation.node.handler = accepts(FOURTH)
        await rotation.rotate(FOURTH)
        await rotation.expect_tokens(FOURTH)
    await rotation.rotate(FIFTH)
    await rotation.expect_tokens(FIFTH, FOURTH)


@scenario("JWT fallback: a slow 401 is retried if the JWTs have changed meanwhile", MOCK, languages=WITH_CALLS)
async def slow_rejection(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    await rotation.rotate(NEW)
    async with rotation.slow_request(always(UNAUTHENTICATED)):
        await rotation.expect_tokens(NEW, OLD)
        await rotation.rotate(NEWER)
    expect("the tokens of the retries", [request.token for request in rotation.node.requests], [NEWER, OLD])

    # The cluster has fetched the key after it rejected the slow request.
    await rotation.rotate(THIRD)
    async with rotation.slow_request(always(UNAUTHENTICATED)):
        rotation.node.handler = accepts(THIRD)
        await rotation.expect_tokens(THIRD)


@scenario("JWT fallback: concurrent requests all fall back", MOCK, languages=WITH_CALLS)
async def concurrent_requests(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    client, node, have_arrived = rotation.client, rotation.node, asyncio.Event()
    await rotation.rotate(NEW)

    def respond_together(request: Request) -> Response:
        if len(node.requests) == 3:
            have_arrived.set()
        return replace(accepts(OLD)(request), after=have_arrived)

    node.reset(respond_together)
    events = await asyncio.gather(*map(client.inspect, "abc"))
    expect("the results", [event.outcome for event in events], ["sees"] * 3)
    expect("the tokens", [request.token for request in node.requests], [NEW] * 3 + [OLD] * 3)


@scenario("JWT fallback: a watch falls back, and its stream counts as an acceptance", MOCK, languages=WITH_CALLS)
async def watch(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    for token, accepted, expected in ((NEW, OLD, [NEW, OLD]), (NEWER, NEWER, [NEWER])):
        await rotation.rotate(token)
        rotation.node.handler = accepts(accepted)
        expect("the result of the watch", (await rotation.client.call("watch", "a")).outcome, "returned 7")
        expect("the tokens of its attempts", [request.token for request in rotation.node.requests], expected)
    await rotation.rotate(THIRD)
    await rotation.expect_tokens(THIRD, NEWER)


@scenario("JWT fallback: a wait reconnects with the accepted JWT", MOCK)
async def wait_reconnects(context: Context) -> None:
    rotation = await KeyRotation().start(context)
    client, node = rotation.client, rotation.node
    why = {"cause": "held", "text": "held by b", "holders": [], "ahead": 0}
    place = {"lock": "a", "lease_id": "2e" * 16, "position": 1, "why": why}
    node.reset(lambda request: event_stream("queued", place) if request.is_stream else problem("lock-held", 409))
    lock = client.lock("a", options=LockOptions(LONG, wait=600))
    await lock.waiting()
    queued = node.acquires[-1]

    await rotation.rotate(NEW)
    node.handler = accepts(OLD)
    node.cut_streams()
    await lock.held()
    sent = [(request.token, request.body["request_id"]) for request in node.acquires]
    expect("the tokens and request ids", sent, [(token, queued.body["request_id"]) for token in (NEW, OLD)])
