"""Minimal HTTP and Redis clients.

Sending and receiving are separate calls. One thread can therefore keep both clusters busy, leave a
request waiting for a lock, and send many requests in one write.
"""

import json
import socket
from collections.abc import Iterator

from messages import Event, Json, Request, Response, Transport
from testbed import HOST

#: The time after which a missing response is treated as a hang.
RESPONSE_TIMEOUT_S = 30.0


class Connection:
    """A TCP connection to a port on loopback."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection((HOST, port), RESPONSE_TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = self._socket.makefile("rb")

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def close(self) -> None:
        self._reader.close()
        self._socket.close()

    def _read_line(self) -> str:
        line = self._reader.readline()
        if not line:
            raise ConnectionError("the node closed the connection")
        return line.decode().rstrip("\r\n")


def encode_http(request: Request) -> bytes:
    headers = {"Host": HOST} | request.headers
    if request.access_token:
        headers["Authorization"] = f"Bearer {request.access_token}"
    if request.transport is Transport.STREAMED:
        headers["Accept"] = "text/event-stream"

    content = request.content
    if request.transport is Transport.CHUNKED:
        headers["Transfer-Encoding"] = "chunked"
        content = (b"%x\r\n%s\r\n" % (len(content), content) if content else b"") + b"0\r\n\r\n"
    elif content:
        headers["Content-Length"] = str(len(content))

    lines = [f"{request.method} {request.target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode() + content


class HttpConnection(Connection):
    """An HTTP/1.1 connection. After a response with an event stream, it yields the events."""

    _events: Iterator[Event] | None = None

    def receive(self) -> Response:
        """Returns the next response or, in an event stream, the next event."""
        if self._events is not None:
            return next(self._events).as_response()

        status = int(self._read_line().split()[1])
        headers = {}
        while line := self._read_line():
            name, value = line.split(":", 1)
            headers[name.lower()] = value.strip()

        if headers.get("content-type", "").startswith("text/event-stream"):
            self._events = self._read_events()
            return self.receive()
        if "transfer-encoding" in headers:
            content = b"".join(self._read_chunks())
        else:
            content = self._reader.read(int(headers.get("content-length", 0)))
        if headers.get("content-type") == "application/octet-stream":
            return Response(status, headers, content)
        return Response(status, headers, json.loads(content) if content.startswith(b"{") else content.decode())

    def receive_result(self) -> Response:
        """Returns the response to an acquire, and skips the events that report its progress."""
        while (response := self.receive()).headers.get("event") == "queued":
            pass
        return response

    def _read_chunks(self) -> Iterator[bytes]:
        while size := int(self._read_line(), 16):
            yield self._reader.read(size + 2)[:size]
        self._read_line()

    def _read_events(self) -> Iterator[Event]:
        unparsed = b""
        pings = 0
        for chunk in self._read_chunks():
            *blocks, unparsed = (unparsed + chunk).split(b"\n\n")
            for block in blocks:
                fields = dict(line.split(": ", 1) for line in block.decode().split("\n") if ": " in line)
                if "event" in fields:
                    pings = 0
                    yield Event(fields["event"], json.loads(fields["data"]))
                elif (pings := pings + 1) > 3:
                    # The keep-alive comments prevent the timeout of the socket.
                    raise TimeoutError("the stream has only keep-alive comments")
        raise ConnectionError("the node ended the stream")


class RedisConnection(Connection):
    """A connection that speaks RESP2."""

    def receive(self) -> Json:
        """Returns the next reply. An error is an object with its first word as `code`."""
        line = self._read_line()
        kind, text = line[0], line[1:]
        if kind == "+":
            return {"status": text}
        if kind == "-":
            return {"code": text.split()[0], "message": text}
        if kind == ":":
            return int(text)
        if text == "-1":
            return None
        if kind == "$":
            return self._reader.read(int(text) + 2)[:-2].decode()
        return [self.receive() for _ in range(int(text))]
