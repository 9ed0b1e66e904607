"""A minimal client for the HTTP and Redis protocols, which leaves most of the CPU to the nodes."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import Any

from testbed import HOST, encode_redis

#: The time limit of one connection attempt or request.
TIMEOUT_S = 30
#: The errors of a connection that fails, is closed by the node, or does not respond.
CONNECTION_ERRORS = (OSError, EOFError)


@dataclass(frozen=True)
class Response:
    """The status and body of an HTTP response."""

    status: int
    body: bytes

    def json(self) -> Any:  # noqa: ANN401
        """Returns the body of a successful response, and raises `OSError` for any other."""
        if self.status != 200:
            raise OSError(f"status {self.status}: {self.body[:300].decode(errors='replace')}")
        return json.loads(self.body or b"null")


class Connection:
    """One connection with one access token. It connects on first use, and again after an error."""

    def __init__(self, port: int, token: str | None = None) -> None:
        self._port = port
        self._token = token
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    def close(self) -> None:
        """Closes the connection."""
        if self._streams is not None:
            self._streams[1].transport.abort()
        self._streams = None

    async def _send(self, data: bytes) -> asyncio.StreamReader:
        if self._streams is None:
            self._streams = await asyncio.open_connection(HOST, self._port)
        self._streams[1].write(data)
        return self._streams[0]

    async def http(self, method: str, path: str, body: object = b"") -> Response:
        """Sends a request with bytes or JSON. The body of a streaming response is left unread."""
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        head = f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {len(data)}\r\n"
        if self._token is not None:
            head += f"Authorization: Bearer {self._token}\r\n"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader = await self._send(head.encode() + b"\r\n" + data)
                status, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().splitlines()
                headers = dict(line.split(": ", 1) for line in lines if ": " in line)
                content = await reader.readexactly(int(headers.get("content-length", 0)))
        except CONNECTION_ERRORS:
            self.close()
            raise
        if headers.get("connection") == "close":
            self.close()
        return Response(int(status.split()[1]), content)

    async def redis(self, *words: str, blocks: bool = False) -> str:
        """Sends a command, and returns the first line of its reply unless the command `blocks`."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if self._streams is None:
                    await (await self._send(encode_redis("AUTH", self._token or ""))).readuntil(b"\r\n")
                reader = await self._send(encode_redis(*words))
                return "" if blocks else (await reader.readuntil(b"\r\n")).decode(errors="replace").strip()
        except CONNECTION_ERRORS:
            self.close()
            raise
