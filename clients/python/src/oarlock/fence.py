"""Fencing: rejects writes from clients that have lost their lock.

A process that is paused for longer than its TTL resumes without knowing that another process now
holds the lock. Each grant has a greater token than all earlier grants, so a service can reject any
token that is smaller than the highest it has seen:

    fences = Fences.in_file("/var/lib/ledger/tokens.json")
    app = WsgiFence(app, "ledger", fences)

This works only for exclusive locks. Shared holders and holders of permits work concurrently with
different tokens.

A guard can compare only with tokens that it has seen. In a read-modify-write, the client must
therefore present its token with the read too; until then, the former holder can still write. The
check runs before the application, so a request that has passed it continues even if a newer holder
arrives.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Iterable, MutableMapping
from http import HTTPStatus
from typing import Any, Callable

from ._errors import OarlockError
from ._token_store import FileStore, MemoryStore, TokenStore

__all__ = ["AsgiFence", "Fences", "TokenRefused", "WsgiFence"]

#: The largest valid token, and the largest integer that JSON represents exactly. Accepting a
#: greater one would lock out all real holders.
TOKEN_MOST = 2**53 - 1

#: The status, type and title of the error response, for each value of `TokenRefused.flaw`.
_ERROR_RESPONSES = {
    "missing": (400, "bad-token", "The fencing token is missing or malformed"),
    "malformed": (400, "bad-token", "The fencing token is missing or malformed"),
    "stale": (409, "token-stale", "Another client has held the lock since"),
    "not-remembered": (503, "token-not-kept", "The token could not be kept"),
}


class TokenRefused(OarlockError):
    """The fencing token of a request was rejected."""

    def __init__(self, lock: str, flaw: str, why: str, newest: int | None) -> None:
        known = "none is known here yet" if newest is None else f"the newest is {newest}"
        super().__init__(f"{why}; {known}")
        self.lock = lock
        #: `missing`, `malformed`, `stale` or `not-remembered`.
        self.flaw = flaw
        #: The highest token that this guard has seen for the lock.
        self.newest = newest


class Fences:
    """Tracks the highest fencing token that a service has seen for each lock. Thread-safe.

    Entries are never evicted, so lock names must come from the program and not from requests.
    """

    def __init__(self, tokens: TokenStore) -> None:
        self._tokens = tokens

    @classmethod
    def in_memory(cls) -> Fences:
        """Stores the tokens in this process only.

        After a restart, a former holder is accepted until a newer holder has sent a request.
        """
        return cls(MemoryStore())

    @classmethod
    def in_file(cls, path: str | os.PathLike[str]) -> Fences:
        """Stores the tokens in a file, which the worker processes of a server can share.

        A service that runs on multiple hosts needs a shared database instead.
        """
        return cls(FileStore(os.fspath(path)))

    def newest(self, lock: str) -> int | None:
        """Returns the highest token seen for a lock, or `None`."""
        with self._tokens.locked() as newest:
            return newest.get(lock)

    def check(self, lock: str, token: str | int | None) -> int:
        """Accepts and records a token that is at least as high as any seen for the lock.

        Raises `TokenRefused` if the token is missing, malformed or stale, or cannot be stored.
        """
        text = "" if token is None else str(token).strip()
        try:
            with self._tokens.locked() as newest:
                known = newest.get(lock)
                if not text:
                    raise TokenRefused(lock, "missing", f"the token of `{lock}` is missing", known)
                number = int(text) if text.isascii() and text.isdigit() and len(text) < 20 else 0
                if not 1 <= number <= TOKEN_MOST:
                    why = f"the token of `{lock}` is malformed"
                    raise TokenRefused(lock, "malformed", why, known)
                if known is not None and number < known:
                    why = f"token {number} of `{lock}` is stale"
                    raise TokenRefused(lock, "stale", why, known)
                if number != known:
                    self._tokens.write({**newest, lock: number})
                return number
        except (OSError, ValueError) as error:
            # Never accept a token that a restart would lose.
            why = f"the token of `{lock}` could not be written to disk ({error})"
            raise TokenRefused(lock, "not-remembered", why, None) from error


def _error_response(rejected: TokenRefused) -> tuple[int, bytes]:
    status, kind, title = _ERROR_RESPONSES[rejected.flaw]
    problem = {
        "type": kind,
        "title": title,
        "status": status,
        "detail": str(rejected),
        "lock": rejected.lock,
        "newest_token": rejected.newest,
    }
    return status, json.dumps(problem).encode()


_Wsgi = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]


class WsgiFence:
    """WSGI middleware that rejects requests without a current token in `Oarlock-Token`.

    Use it with Flask, Django and other WSGI applications.
    """

    def __init__(self, app: _Wsgi, lock: str, fences: Fences) -> None:
        self._app = app
        self._lock = lock
        self._fences = fences

    def __call__(
        self, environ: dict[str, Any], start_response: Callable[..., Any]
    ) -> Iterable[bytes]:
        """Handles one request."""
        try:
            # Servers join duplicate headers with a comma, which is rejected as malformed. That is
            # intended: a proxy may have added one of them.
            self._fences.check(self._lock, environ.get("HTTP_OARLOCK_TOKEN"))
        except TokenRefused as rejected:
            status, body = _error_response(rejected)
            headers = [
                ("Content-Type", "application/problem+json"),
                ("Content-Length", str(len(body))),
            ]
            start_response(f"{status} {HTTPStatus(status).phrase}", headers)
            return [body]
        return self._app(environ, start_response)


_Message = MutableMapping[str, Any]
_Receive = Callable[[], Awaitable[_Message]]
_Send = Callable[[_Message], Awaitable[None]]
_Asgi = Callable[[_Message, _Receive, _Send], Awaitable[None]]


class AsgiFence:
    """ASGI middleware that rejects requests without a current token in `Oarlock-Token`.

    Use it with FastAPI, Starlette, Django and other ASGI applications.
    """

    def __init__(self, app: _Asgi, lock: str, fences: Fences) -> None:
        self._app = app
        self._lock = lock
        self._fences = fences

    async def __call__(self, scope: _Message, receive: _Receive, send: _Send) -> None:
        """Handles one request or WebSocket handshake."""
        if scope["type"] in ("http", "websocket"):
            shown = [value for name, value in scope["headers"] if name.lower() == b"oarlock-token"]
            # Duplicate headers are rejected as malformed: a proxy may have added one of them.
            token = b",".join(shown).decode("latin-1")
            try:
                # The check may call fsync, so it must not run on the event loop.
                await asyncio.get_running_loop().run_in_executor(
                    None, self._fences.check, self._lock, token
                )
            except TokenRefused as rejected:
                await _reject(rejected, scope, send)
                return
        await self._app(scope, receive, send)


async def _reject(rejected: TokenRefused, scope: _Message, send: _Send) -> None:
    if scope["type"] == "websocket":
        await send({"type": "websocket.close", "code": 1008, "reason": rejected.flaw})
        return
    status, body = _error_response(rejected)
    headers = [
        (b"content-type", b"application/problem+json"),
        (b"content-length", str(len(body)).encode()),
    ]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
