"""A server on a free loopback port that stands in for a node, with faults that a test asks for."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import socket
import sys
import threading
import time
import unittest
from dataclasses import dataclass, field
from typing import Any, Callable

# Losses are what many tests are about.
logging.getLogger("oarlock").setLevel(logging.CRITICAL)

#: Conditions come true within so many seconds, on slow machines too.
PATIENCE = 60.0


def patiently(*spans: float) -> Callable[..., Any]:
    """Passes a test a short span in seconds, such as a TTL, and the next one if it fails.

    A busy machine can miss any short deadline. A bug fails with the longest span as well.
    """

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(test)
        def run(self: unittest.TestCase) -> None:
            for span in spans[:-1]:
                try:
                    return test(self, span)
                except Exception as error:
                    print(f"{self.id()} failed with {span} s: {error!r}", file=sys.stderr)
                self.tearDown()
                self.doCleanups()
                self.setUp()
            return test(self, spans[-1])

        return run

    return decorate


def eventually(what: str, condition: Callable[[], Any], holding: Any = None) -> Any:
    """Waits until the condition holds, and returns its value. Raises if `holding` is lost first."""
    ends = time.monotonic() + PATIENCE
    while time.monotonic() < ends:
        if holding is not None:
            holding.raise_if_lost()
        if found := condition():
            return found
        time.sleep(0.01)
    raise AssertionError(f"waited in vain: {what}")


def refusing(test: unittest.TestCase) -> str:
    """An endpoint that refuses connections. Its port stays taken, so no other program gets them."""
    taken = socket.socket()
    test.addCleanup(taken.close)
    taken.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{taken.getsockname()[1]}"


@dataclass
class Heard:
    """A request."""

    method: str
    path: str
    headers: dict[str, str]
    body: dict[str, Any]
    #: The TTL that the last request for a lock asked for, at any node.
    ttl_ms: int
    at: float = field(default_factory=time.monotonic)


@dataclass
class Reply:
    """An answer. `then` is what follows it: `go on`, `cut` the connection, or `hang`."""

    status: int = 200
    body: dict[str, Any] | str = ""
    content_type: str = "application/json"
    then: str = "go on"


#: Reads the request and says nothing, as a node that was suspended.
HANG = Reply(0, then="hang")
#: Closes the connection without an answer.
CUT = Reply(0, then="cut")

#: Lets many calls follow on the same connection.
UPGRADE = Reply(101)


def events(*sequence: tuple[str, dict[str, Any]], then: str = "cut") -> Reply:
    """A stream of events."""
    text = "".join(f"event: {kind}\ndata: {json.dumps(data)}\n\n" for kind, data in sequence)
    return Reply(200, text or ": ping\n\n", "text/event-stream", then)


def problem(kind: str, status: int, outcome: str = "not_done", **more: Any) -> Reply:
    """A refusal."""
    body = {"type": kind, "title": kind, "status": status, "detail": kind, "outcome": outcome}
    return Reply(status, {**body, **more}, "application/problem+json")


def lease(ttl_ms: int = 30_000, token: int = 7) -> dict[str, Any]:
    """The answer to an acquire that is granted."""
    return {"lease_id": "1e" * 16, "lock": "a", "token": token, "remaining_ms": ttl_ms}


Answer = Callable[[Heard], Reply]


class Node:
    """Answers requests as `answer` says, which may be replaced at any time."""

    ttl_ms = 30_000

    def __init__(self, answer: Answer, host: str = "127.0.0.1", port: int = 0) -> None:
        self.answer = answer
        self.heard: list[Heard] = []
        self.connections = 0
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server((host, port))
        self.port = self._listener.getsockname()[1]
        self.endpoint = f"{host}:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    def stop(self) -> None:
        """Ends all connections and listens no more."""
        for one in [self._listener, *self._sockets]:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()

    def asked(self, method: str, part: str) -> list[Heard]:
        """The requests with this method and this part in their paths."""
        return [it for it in self.heard if it.method == method and part in it.path]

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._listener.accept()
                self.connections += 1
                self._sockets.append(connection)
                threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with (
            contextlib.suppress(OSError, ValueError),
            connection,
            connection.makefile("rb") as file,
        ):
            while heard := self._read(file):
                self.heard.append(heard)
                reply = self.answer(heard)
                if reply.status:
                    connection.sendall(self._written(reply))
                if reply.then == "cut":
                    connection.shutdown(socket.SHUT_RDWR)
                    return

    @staticmethod
    def _read(file: Any) -> Heard | None:
        method, path, _ = file.readline().decode().split(" ")
        headers = {}
        while line := file.readline().decode().strip():
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()
        body = json.loads(file.read(int(headers.get("content-length", 0))) or "{}")
        if "ttl_ms" in body:
            Node.ttl_ms = body["ttl_ms"]
        return Heard(method, path, headers, body, body.get("ttl_ms", Node.ttl_ms))

    @staticmethod
    def _written(reply: Reply) -> bytes:
        text = reply.body if isinstance(reply.body, str) else json.dumps(reply.body)
        body = text.encode()
        head = f"HTTP/1.1 {reply.status} x\r\nContent-Type: {reply.content_type}\r\n"
        if reply.status == 101:
            return (head + "\r\n").encode()
        if reply.content_type == "text/event-stream":
            chunk = b"%x\r\n%s\r\n" % (len(body), body)
            return (head + "Transfer-Encoding: chunked\r\n\r\n").encode() + chunk
        if reply.content_type == "text/plain" and reply.then == "hang":
            # A body without a length lasts as long as its connection.
            return (head + "Connection: close\r\n\r\n").encode() + body
        return (head + f"Content-Length: {len(body)}\r\n\r\n").encode() + body
