"""An HTTP server with scripted responses, in place of a node or a token service. It records the requests.

By default it refuses the upgrade to a multiplexed connection, like most proxies. Scripts and records leave that request
out, so a scenario does not depend on whether and when a client tries it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import re
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from .clock import now

JSON, PROBLEM, STREAM = "application/json", "application/problem+json", "text/event-stream"
#: The method and the path of the request that upgrades a connection to a multiplexed one.
UPGRADE = "GET /v1/calls"
UPGRADED = (
    b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n"
    b"oarlock-call: numbered\r\n\r\n"
)
#: The requests that a node accepts on a multiplexed connection, and their maximum size.
MULTIPLEXABLE = re.compile(r"(GET|POST) /v1/locks/[^?]+|POST /v1/leases/[^/?]+/renew|DELETE /v1/leases/[^/?]+")
MULTIPLEXED_BYTES_MAX = 4096
#: The remaining time after a renewal, which is the default TTL of the scenarios.
RENEWED_TTL_MS = 30_000


@dataclass(frozen=True)
class Request:
    """A request that the server has received."""

    method: str
    path: str
    #: The names are in lower case.
    headers: dict[str, str]
    body: dict[str, Any]
    #: The time of its arrival, in milliseconds since boot.
    at: int
    #: The number of its connection. The server numbers connections in the order in which it accepts them.
    connection: int
    size_bytes: int
    is_multiplexed: bool = False

    @property
    def line(self) -> str:
        """The method and the path, such as `GET /v1/cluster`."""
        return f"{self.method} {self.path}"

    @property
    def lock(self) -> str:
        """The last segment of the path, which is the name in a request for one lock."""
        return self.path.partition("?")[0].rpartition("/")[2]

    @property
    def token(self) -> str:
        """The bearer token."""
        return self.headers.get("authorization", "").removeprefix("Bearer ")

    @property
    def is_stream(self) -> bool:
        """Whether the client requests server-sent events."""
        return self.headers.get("accept") == STREAM

    @property
    def is_acquire(self) -> bool:
        """Whether the client requests a lock."""
        return self.method == "POST" and self.path.startswith("/v1/locks")

    @property
    def is_renewal(self) -> bool:
        """Whether the client renews a lease. It may do so right after the grant, to align its renewals."""
        return self.path.startswith("/v1/leases/") and self.path.endswith("/renew")


@dataclass(frozen=True)
class Response:
    """A scripted response. With the status 0, nothing is sent."""

    status: int
    #: A string is sent as it is, and anything else as JSON.
    body: object = ""
    content_type: str = JSON
    #: Whether the server closes the connection afterwards.
    closes: bool = False
    #: Whether an event stream has its last chunk, after which the client can reuse the connection.
    ends_stream: bool = False
    #: Further header lines, such as `Location: /login`.
    headers: tuple[str, ...] = ()
    #: On a dedicated connection, the server sends the response only once this event is set.
    after: asyncio.Event | None = None

    def encode(self) -> bytes:
        """Returns the bytes to send. An event stream stays open, unless `ends_stream` is set."""
        if not self.status:
            return b""
        body = (self.body if isinstance(self.body, str) else json.dumps(self.body)).encode()
        lines = [f"HTTP/1.1 {self.status} Scripted", f"Content-Type: {self.content_type}", *self.headers]
        head = "".join(f"{line}\r\n" for line in lines).encode()
        if self.content_type == STREAM:
            last_chunk = b"0\r\n\r\n" if self.ends_stream else b""
            return head + b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n%s" % (len(body), body, last_chunk)
        return head + b"Content-Length: %d\r\n\r\n%s" % (len(body), body)


Handler = Callable[[Request], Response]

#: Never responds, and keeps the connection open.
HANG = Response(0)
#: Closes the connection without a response.
CUT = Response(0, closes=True)
#: This is no problem document, because a client must not take it for proof that it has reached a node.
UPGRADE_REFUSED = Response(404, "404 page not found\n", "text/plain")


def problem(kind: str, status: int, **fields: object) -> Response:
    """Returns the rejection of a request that was not applied."""
    body = {"type": kind, "title": kind, "status": status, "detail": kind, "outcome": "not_done"}
    return Response(status, body | fields, PROBLEM)


def last_response(response: Response) -> Response:
    """Returns the response as the last one of its connection."""
    return replace(response, closes=True, headers=(*response.headers, "Connection: close"))


def event_stream(kind: str, data: object) -> Response:
    """Returns a stream with one event."""
    return Response(200, f"event: {kind}\ndata: {json.dumps(data)}\n\n", STREAM)


def healthy(request: Request) -> Response:
    """Responds like a node at which every lock is free. A watch reports an event with the revision 7."""
    name = request.lock
    lease = {"lease_id": "1e" * 16, "lock": name, "token": 7}
    if request.is_acquire or request.is_renewal:
        ttl_ms = request.body["ttl_ms"] if request.is_acquire else RENEWED_TTL_MS
        lease |= {"mode": "exclusive", "owner": "a", "ttl_ms": ttl_ms, "remaining_ms": ttl_ms, "waited_ms": 0}
        return event_stream("granted", lease) if request.is_stream else Response(200, lease)
    if request.is_stream:
        return event_stream("granted", {"type": "granted", "lock": "a", "revision": 7})
    if request.path == "/v1/failures":
        return Response(200, {"leases": [{"status": "released"}]})
    if request.path.startswith("/v1/leases"):
        return Response(200, lease | {"released": True})
    if request.path.startswith("/v1/cluster"):
        return Response(200, {"members": [], "ready": True, "leader_id": 1})
    if request.method != "GET":
        return Response(200, {"released": []})
    counts = {"holder_count": 0, "queue_length": 0, "token_ceiling": 7}
    return Response(200, {"lock": name, "held": False, "holders": [], "waiters": [], **counts})


def scripted(*responses: Response, then: Handler = healthy) -> Handler:
    """Returns a handler that sends these responses in order, and passes later requests to `then`."""
    left = iter(responses)
    return lambda request: next(left, None) or then(request)


def always(response: Response) -> Handler:
    """Returns a handler that sends the same response to every request."""
    return lambda _: response


def only_grants(others: Handler) -> Handler:
    """Returns a handler that grants every lock, and passes renewals and all other requests to `others`."""
    return lambda request: healthy(request) if request.is_acquire else others(request)


def per_lock(handlers: Mapping[str, Handler]) -> Handler:
    """Returns a handler that selects another one by the lock's name, so that cases can run concurrently."""
    return lambda request: handlers.get(request.lock, healthy)(request)


class MockServer:
    """Responds through `handler`, which a scenario may replace at any time."""

    def __init__(self, handler: Handler) -> None:
        self.handler = handler
        self.endpoint = ""
        self.accepts_upgrade = False
        self.requests: list[Request] = []
        self._streams: list[asyncio.StreamWriter] = []
        self._connection_numbers = itertools.count()

    @property
    def acquires(self) -> list[Request]:
        """The requests for a lock."""
        return [request for request in self.requests if request.is_acquire]

    def reset(self, handler: Handler) -> None:
        """Replaces the handler, and discards the recorded requests."""
        self.handler, self.requests = handler, []

    def cut_streams(self) -> None:
        """Closes the connections of all event streams."""
        for writer in self._streams:
            writer.close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Responds to the requests of one connection."""
        connection = next(self._connection_numbers)
        # Nothing awaits this task, so asyncio would log its cancellation.
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                request = await _read_request(reader, connection)
                if request.line != UPGRADE:
                    self.requests.append(request)
                    response = self.handler(request)
                elif self.accepts_upgrade and request.headers.get("upgrade") == "oarlock-calls":
                    await self._serve_multiplexed(request, reader, writer)
                    return
                else:
                    response = UPGRADE_REFUSED
                if response.after is not None:
                    await response.after.wait()
                if response.content_type == STREAM:
                    self._streams.append(writer)
                writer.write(response.encode())
                await writer.drain()
                if response.closes:
                    return

    async def _serve_multiplexed(
        self, upgrade: Request, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Accepts the upgrade, and responds to the further requests of its connection."""
        writer.write(UPGRADED)
        inherited = {name: value for name, value in upgrade.headers.items() if name == "authorization"}
        is_blocked = False
        while True:
            request = await _read_request(reader, upgrade.connection)
            request = replace(request, headers=inherited | request.headers, is_multiplexed=True)
            self.requests.append(request)
            if (
                not MULTIPLEXABLE.fullmatch(request.line)
                or request.is_stream
                or request.size_bytes > MULTIPLEXED_BYTES_MAX
            ):
                writer.write(problem("bad-request", 400).encode())
                return

            response = self.handler(request)
            if number := request.headers.get("oarlock-call"):
                writer.write(replace(response, headers=(*response.headers, f"oarlock-call: {number}")).encode())
            else:
                # These responses are sent in order, so none can follow one that is missing.
                is_blocked = is_blocked or not response.status
                writer.write(b"" if is_blocked else response.encode())
            await writer.drain()
            if response.closes:
                return


async def _read_request(reader: asyncio.StreamReader, connection: int) -> Request:
    head = await reader.readuntil(b"\r\n\r\n")
    first_line, *lines = head.decode().strip().splitlines()
    method, path, _ = first_line.split()
    headers = {name.lower(): value.strip() for name, value in (line.split(":", 1) for line in lines)}
    body = await reader.readexactly(int(headers.get("content-length", 0)))
    return Request(method, path, headers, json.loads(body or "{}"), now(), connection, len(head) + len(body))


@contextlib.asynccontextmanager
async def run_mock_server(handler: Handler) -> AsyncIterator[MockServer]:
    """Runs a server on a free loopback port."""
    server = MockServer(handler)
    with contextlib.closing(await asyncio.start_server(server.serve, "127.0.0.1", 0)) as listener:
        server.endpoint = f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        yield server
