"""HTTP requests and responses, independent of the cluster that serves them."""

import json
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import quote, urlencode

Json: TypeAlias = Any
Fields: TypeAlias = dict[str, Any]


class Transport(Enum):
    """How a request is sent. Each takes a different path through a node."""

    #: On a keep-alive connection. The most frequent requests then take the fast path.
    PLAIN = "plain"
    #: With a chunked body, which the fast path leaves to hyper.
    CHUNKED = "chunked"
    #: On a multiplexed connection, between two other requests, so that it can be batched.
    BATCHED = "batched"
    #: With `Accept: text/event-stream`. The last event is the response.
    STREAMED = "streamed"


@dataclass(frozen=True)
class Request:
    """An HTTP request. Its ids and its access token are those of the reference cluster."""

    method: str
    path: str
    #: Bytes are sent as they are, and anything else as JSON.
    body: Json = None
    query: Fields = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    access_token: str = ""
    transport: Transport = Transport.PLAIN

    @property
    def target(self) -> str:
        """The path with the query, percent-encoded."""
        query = urlencode({name: str(value).lower() if value is True else value for name, value in self.query.items()})
        return quote(self.path) + (f"?{query}" if query else "")

    @property
    def content(self) -> bytes:
        if self.body is None:
            return b""
        return self.body if isinstance(self.body, bytes) else json.dumps(self.body).encode()

    def __str__(self) -> str:
        parts = [self.method, self.target, self.content[:600].decode(errors="replace"), self.headers or ""]
        return " ".join(str(part) for part in parts if part) + f" ({self.transport.value})"


class Response(NamedTuple):
    """An HTTP response, or one event of a stream. `body` is parsed if it is JSON."""

    status: int
    headers: dict[str, str]
    body: Json

    @property
    def is_success(self) -> bool:
        return self.status < 300

    @property
    def problem(self) -> str | None:
        """The type of a problem response, such as `lock-held`."""
        is_problem = isinstance(self.body, dict) and "outcome" in self.body
        return self.body["type"] if is_problem else None


class Event(NamedTuple):
    """A server-sent event."""

    name: str
    data: Json

    def as_response(self) -> Response:
        """Converts an event to the response that a request without a stream would get."""
        return Response(self.data["status"] if self.name == "refused" else 200, {"event": self.name}, self.data)
