"""A connection that sends pipelined requests, in HTTP or in the Redis protocol.

A case reads 1.3 million responses on the cores that the nodes use too. `http.client` cannot pipeline,
and parses headers that the test does not need.
"""

import re
import socket
from typing import NamedTuple

from testbed import HOST, TIMEOUT_S

CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: (\d+)", re.IGNORECASE)
RECEIVE_BYTES = 128 * 1024


class Reply(NamedTuple):
    """An HTTP response, or a Redis reply with the HTTP status of the same meaning."""

    status: int
    body: bytes

    @property
    def is_retryable(self) -> bool:
        """Whether the node had no leader or does not know the outcome, as after a kill."""
        return self.status in (503, 504)


def encode_http(method: str, path: str, body: bytes = b"") -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


class Connection:
    """All methods raise `OSError` if the connection breaks."""

    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection((HOST, port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._buffer = b""
        self._position = 0

    def close(self) -> None:
        self._socket.close()

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def receive_http(self) -> Reply:
        """Reads a response that has a `Content-Length` or no body."""
        head = self._read_until(b"\r\n\r\n")
        length = CONTENT_LENGTH.search(head)
        return Reply(int(head[9:12]), self._read(int(length[1])) if length else b"")

    def receive_redis(self) -> Reply:
        """Reads a status, an error or a string."""
        line = self._read_until(b"\r\n")
        if line.startswith((b"-LOADING", b"-ERR the outcome is unknown")):
            return Reply(503, line)
        if line.startswith(b"-"):
            return Reply(400, line)
        if line == b"$-1":
            return Reply(404, line)
        return Reply(200, self._read(int(line[1:]) + 2)[:-2] if line.startswith(b"$") else line)

    def _read_until(self, separator: bytes) -> bytes:
        while (end := self._buffer.find(separator, self._position)) < 0:
            self._fill()
        start, self._position = self._position, end + len(separator)
        return self._buffer[start:end]

    def _read(self, size: int) -> bytes:
        while len(self._buffer) - self._position < size:
            self._fill()
        start, self._position = self._position, self._position + size
        return self._buffer[start : self._position]

    def _fill(self) -> None:
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionError("the node closed the connection")
        self._buffer, self._position = self._buffer[self._position :] + data, 0
