"""The ID token of a GitHub Actions job, from a mock of GitHub's token service."""

from __future__ import annotations

from testbed import eventually_async
from testbed.issuer import encode

from ..client import Client
from ..context import MOCK, WITH_CALLS, Context, scenario
from ..failure import expect
from ..mock_server import HANG, Handler, MockServer, Response, always, healthy, problem, scripted

UNAUTHENTICATED = problem("unauthenticated", 401)


def jwt(number: int, key: str = "old", lifetime: int = 1) -> str:
    """Returns a JWT whose times are unrelated to the local clock."""
    header, claims = encode({"alg": "RS256", "kid": key}), encode({"iat": 1000, "exp": 1000 + lifetime})
    return f"{header}.{claims}.signature-{number}"


def issued(token: str) -> Response:
    return Response(200, {"value": token})


def rejects(token: str, rejection: Response) -> Handler:
    return lambda request: rejection if request.token == token else healthy(request)


async def _start_job(context: Context, issuer: Handler, handler: Handler) -> tuple[Client, MockServer, MockServer]:
    """Returns a client, its token service and its node."""
    github, node = await context.mock_server(issuer), await context.mock_server(handler)
    environment = {
        "ACTIONS_ID_TOKEN_REQUEST_URL": f"http://{github.endpoint}/token?v=2",
        "ACTIONS_ID_TOKEN_REQUEST_TOKEN": "request-secret",
        "OARLOCK_AUDIENCE": "oarlock:a/b &c",
    }
    return await context.job_client(environment, node.endpoint), github, node


@scenario("ID token: the first fetch is retried, and a refresh that hangs blocks no request", MOCK)
async def fetches(context: Context) -> None:
    responses = (Response(503), Response(200, "<html>"), issued(jwt(0)), issued(jwt(1)))
    client, github, node = await _start_job(context, scripted(*responses, then=always(HANG)), healthy)
    expect("the result of the first acquire", (await client.lock_and_release("a")).outcome, "held")
    expect("the path of a fetch", github.requests[0].path, "/token?v=2&audience=oarlock%3Aa%2Fb%20%26c")
    expect("the token of a fetch", github.requests[0].token, "request-secret")

    await eventually_async("the second refresh hangs", lambda: len(github.requests) > len(responses))
    expect("the result of the second acquire", (await client.lock_and_release("a")).outcome, "held")
    expect("its token", node.acquires[-1].token, jwt(1))
    expect("the unknown tokens", {request.token for request in node.requests} - {jwt(0), jwt(1)}, set())


@scenario("ID token: a rejected fetch is not retried", MOCK, languages=WITH_CALLS)
async def fetch_rejected(context: Context) -> None:
    client, github, _ = await _start_job(context, always(Response(403, "request-secret")), healthy)
    event = await client.lock_and_release("a")
    expect("the result of the acquire", event.outcome, "refused settings")
    expect(f"whether `{event}` has the status", "status 403" in str(event), True)
    expect("the end of the message", event.rest[-3:], ("`permissions:", "id-token:", "write`"))
    expect("the number of fetches", len(github.requests), 1)


@scenario("ID token: a request with an expired token outlasts an outage of the issuer", MOCK)
async def expired(context: Context) -> None:
    handler = rejects(jwt(0), problem("unauthenticated", 401, auth_error="jwt-expired"))
    issuer = scripted(issued(jwt(0)), Response(500), then=always(issued(jwt(1))))
    client, _, node = await _start_job(context, issuer, handler)
    expect("the result of the acquire", (await client.lock_and_release("a")).outcome, "held")
    expect("the token of its last attempt", node.acquires[-1].token, jwt(1))


@scenario("ID token: a token of a retired key is replaced early", MOCK)
async def key_retired(context: Context) -> None:
    lasting = jwt(0, lifetime=7200)
    handler = rejects(lasting, problem("unauthenticated", 401, auth_error="jwt-expired"))
    client, _, node = await _start_job(context, scripted(issued(lasting), then=always(issued(jwt(1)))), handler)
    expect("the result of the acquire", (await client.lock_and_release("a")).outcome, "held")
    expect("the token of its last attempt", node.acquires[-1].token, jwt(1))


@scenario("ID token: every other 401 is final", MOCK)
async def revoked(context: Context) -> None:
    client, _, node = await _start_job(context, always(issued(jwt(0))), healthy)
    for fields in ({"detail": f"{jwt(0)} is revoked"}, {"detail": "the JWT has expired", "auth_error": "other"}):
        node.reset(always(problem("unauthenticated", 401, **fields)))
        event = await client.lock_and_release("a")
        expect(f"the result after {fields}", event.outcome, "refused unauthenticated")
        expect(f"whether `{event}` quotes the JWT", "signature" in str(event), False)
        expect("the number of attempts", len(node.requests), 1)


@scenario("ID token: a refreshed token of an unknown key is replaced by the accepted one", MOCK)
async def unknown_key(context: Context) -> None:
    old, new = jwt(0), jwt(1, key="new")
    client, github, node = await _start_job(context, always(issued(old)), rejects(new, UNAUTHENTICATED))

    async def presents(*tokens: str) -> bool:
        node.requests.clear()
        expect("the result of `inspect`", (await client.inspect("a")).outcome, "sees")
        return tuple(request.token for request in node.requests) == tokens

    expect("whether the first request has the first token", await presents(old), True)
    github.handler = always(issued(new))
    await eventually_async("the client falls back", lambda: presents(new, old))
    expect("whether the next request has only the accepted token", await presents(old), True)
