"""Persistent HTTP and Redis connections that can pipeline requests. A response with an error raises."""

import json
import socket
import time
from collections.abc import Sequence
from typing import Any, Self

from results import MeasurementError
from testbed import TIMEOUT_S, encode_redis

#: A method, a path, and a body. Bytes are sent as they are, and anything else as JSON.
Request = tuple[str, str, object]
Command = Sequence[str]

#: A node processes this many requests of a multiplexed connection concurrently.
PIPELINE_DEPTH = 256


def check(is_correct: object, problem: str) -> None:
    if not is_correct:
        raise MeasurementError(problem)


def check_equal(actual: object, expected: object) -> None:
    if actual != expected:
        raise MeasurementError(f"expected {expected!r:.300}, but got {actual!r:.300}")


class Connection:
    def __init__(self, address: str) -> None:
        host, port = address.split(":")
        self.address = address
        self._socket = socket.create_connection((host, int(port)), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._input = self._socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        self._input.close()
        self._socket.close()

    def skip_to(self, marker: str) -> bytes:
        """Returns the next line of a stream that contains `marker`."""
        # Keep-alive messages would prevent the socket's timeout.
        deadline = time.monotonic() + TIMEOUT_S
        while marker.encode() not in (line := self._read_line()):
            check(time.monotonic() < deadline, f"{self.address} has not sent {marker}")
        return line

    def _read_line(self) -> bytes:
        line = self._input.readline()
        check(line, f"{self.address} has closed the connection")
        return line.rstrip(b"\r\n")


class Http(Connection):
    def send(self, *requests: Request, headers: str = "") -> None:
        messages = []
        for method, path, body in requests:
            content = b"" if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
            length = f"content-length: {len(content)}\r\n" if content else ""
            head = f"{method} {path} HTTP/1.1\r\nhost: {self.address}\r\n{length}{headers}\r\n"
            messages += [head.encode(), content]
        self._socket.sendall(b"".join(messages))

    def read(self, status: int = 200) -> bytes:
        """Returns the body of the next response, which must have this status."""
        actual, body = self._read_response()
        check(actual == status, f"expected status {status}, but got {actual}: {body[:300]!r}")
        return body

    def call(self, method: str, path: str, body: object = None, status: int = 200) -> dict[str, Any]:
        self.send((method, path, body))
        return dict(json.loads(self.read(status)))

    def get(self, path: str, headers: str = "") -> bytes:
        self.send(("GET", path, None), headers=headers)
        return self.read()

    def open_stream(self, request: Request) -> Self:
        """Starts a stream of events, which `skip_to` reads."""
        self.send(request, headers="accept: text/event-stream\r\nconnection: close\r\n")
        check_equal(self._read_head()[0], 200)
        return self

    def multiplex(self) -> Self:
        self.send(("GET", "/v1/calls", None), headers="connection: upgrade\r\nupgrade: oarlock-calls\r\n")
        self.read(101)
        return self

    def pipeline(self, requests: Sequence[Request], retries: int) -> list[dict[str, Any]]:
        """Returns the responses to requests on a multiplexed connection.

        A node that was starved of CPU rejects such requests without applying them. These are retried.
        """
        responses: list[dict[str, Any]] = []
        for first in range(0, len(requests), PIPELINE_DEPTH):
            batch = requests[first : first + PIPELINE_DEPTH]
            self.send(*batch)
            for request, (status, body) in zip(batch, [self._read_response() for _ in batch], strict=True):
                response = json.loads(body)
                if status == 503 and response["outcome"] == "not_done" and retries > 0:
                    responses += self.pipeline([request], retries - 1)
                else:
                    check(status == 200, f"{request[0]} {request[1]} failed: {body[:300]!r}")
                    responses.append(response)
        return responses

    def _read_head(self) -> tuple[int, dict[str, str]]:
        status, headers = int(self._read_line().split()[1]), {}
        while line := self._read_line():
            name, _, value = line.decode().lower().partition(":")
            headers[name] = value.strip()
        return status, headers

    def _read_response(self) -> tuple[int, bytes]:
        status, headers = self._read_head()
        if headers.get("transfer-encoding") != "chunked":
            return status, self._input.read(int(headers.get("content-length", 0)))
        chunks = []
        while True:
            chunks.append(self._input.read(int(self._read_line(), 16)))
            self._read_line()
            if not chunks[-1]:
                return status, b"".join(chunks)


class Redis(Connection):
    def send(self, *commands: Command) -> None:
        self._socket.sendall(b"".join(encode_redis(*command) for command in commands))

    def read(self) -> Any:  # noqa: ANN401
        line = self._read_line().decode()
        match line[0], line[1:]:
            case "+", text:
                return text
            case ":", number:
                return int(number)
            case "$" | "*", "-1":
                return None
            case "$", length:
                return self._input.read(int(length) + 2)[:-2].decode()
            case "*", length:
                return [self.read() for _ in range(int(length))]
        raise MeasurementError(f"{self.address} has responded with {line}")

    def call(self, *command: str) -> Any:  # noqa: ANN401
        self.send(command)
        return self.read()

    def pipeline(self, commands: Sequence[Command], expected: object) -> None:
        """Sends commands that must all have the same reply."""
        for first in range(0, len(commands), PIPELINE_DEPTH):
            batch = commands[first : first + PIPELINE_DEPTH]
            self.send(*batch)
            for _ in batch:
                check_equal(self.read(), expected)
