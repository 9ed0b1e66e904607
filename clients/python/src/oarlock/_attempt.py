"""One request to one node."""

from __future__ import annotations

import asyncio
import json
import ssl
import time
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Callable

from . import _clock
from ._connections import Connections, Failed, Late, Uncertified, within
from ._errors import OarlockError, Refused, refusal
from ._http import Answers, BadAnswer, Connection, Events, Response, refused_certificate
from ._loop import Found
from ._requests import Request
from ._settings import Endpoint

#: A try ends after so many seconds. A node itself gives up a request after 10.
TRY_SECONDS_MAX = 12.0
#: A node writes to a stream at least every 10 s. One that is silent for longer hangs.
SILENCE = 12.0


@dataclass(frozen=True)
class Answer:
    """What a node answered, and when it was asked, by the clock of leases."""

    data: dict[str, Any]
    sent_at: float


#: Turns a connection into one for many calls.
MANY = Request("GET", "/v1/calls", "")


class Attempt:
    """One request to one node."""

    def __init__(
        self,
        connections: Connections,
        request: Request,
        endpoint: Endpoint,
        pause: float,
        avoid: Callable[[Attempt], object],
    ) -> None:
        self._connections = connections
        #: Hears of a node that gave no answer.
        self._avoid = avoid
        self._request = request
        self.endpoint = endpoint
        self.pause = pause
        #: Whether the request was sent, and nothing says that its last copy was not carried out.
        self._last_in_doubt = False
        #: Whether a refused stream left the outcome open. The plain request is another copy.
        self._stream_in_doubt = False
        #: Whether the request was sent, whatever became of it.
        self.is_sent = False
        #: Whether the node answered, whatever it said.
        self.is_heard = False
        #: Where the request goes, once that is known.
        self.address = ""

    @property
    def in_doubt(self) -> bool:
        """Whether the request may have been carried out without an answer."""
        return self._last_in_doubt or self._stream_in_doubt

    async def run(self, limit: float) -> Answer:
        """Returns the answer of the node."""
        if self._request.repeatable:
            limit = min(limit, self.pause + TRY_SECONDS_MAX)
        return await self._noted(within(limit, self._admitted(self._ask)))

    async def listen(self, hear: Callable[[dict[str, Any]], None], sends_until: float) -> Answer:
        """Returns the answer that a stream of events ends with.

        If the stream is refused before `sends_until`, asks again without one.
        """
        return await self._noted(self._admitted(partial(self._listen, hear, sends_until)))

    async def run_many(
        self,
        requests: Sequence[Request],
        patience: float,
        hear: Callable[[Answer | None], object],
    ) -> None:
        """Sends requests over one connection, and passes on each answer; `None` for a refusal.

        A node that sends nothing for so many seconds has failed.
        """
        self._connections.access.look()
        connection = await self._connections.connect(self.endpoint, self._in_order)
        try:
            upgrade = {"Connection": "upgrade", "Upgrade": "oarlock-calls"}
            _, response = await within(patience, self._send(connection, upgrade))
            if response.status != 101:
                foreign = response.status < 500 and response.status not in (401, 403, 429)
                raise Failed(f"{self.endpoint} takes one call at a time", foreign)
            sent_at, answers, left = _clock.now(), Answers(), list(reversed(requests))
            connection.write(b"".join(map(_plain, requests)))
            while left:
                for status, body in answers.feed(await within(patience, connection.read())):
                    data = json.loads(body) if status == 200 else {}
                    hear(Answer(data, sent_at) if left.pop().expects in data else None)
        except (Late, BadAnswer, OSError, ValueError) as error:
            self._avoid(self)
            raise Failed(f"{self.endpoint}: {error}") from error
        finally:
            connection.abort()

    async def _admitted(self, send: Callable[[], Awaitable[Answer]]) -> Answer:
        """Sends the request, and again if its token or certificate was renewed meanwhile."""
        access = self._connections.access
        await asyncio.sleep(self.pause)
        access.look()
        while True:
            used = access.settings
            try:
                return await send()
            except (Refused, Failed) as error:
                is_refusal = _is_about_access(error)
                # A node may break a connection before its reason is read, as of a bad certificate.
                is_broken = used.tls is not None and isinstance(error, Failed)
                may_help = is_refusal or is_broken
                if not may_help or not await access.has_changed(used) or not is_refusal:
                    raise
                if _is_unsure(error):
                    # The token ended during the wait. The place in the queue goes on.
                    raise Failed(f"{self.endpoint}: {error}") from error

    async def _noted(self, work: Awaitable[Answer]) -> Answer:
        try:
            answer = await work
        except Failed as failed:
            self._last_in_doubt = self._last_in_doubt and failed.doubt
            self._avoid(self)
            raise
        except Late:
            self._avoid(self)
            raise Failed(f"{self.endpoint}: no answer in time") from None
        except OarlockError as error:
            # A token may be revoked during a wait.
            self._last_in_doubt = _is_unsure(error)
            raise
        self._last_in_doubt = False
        return answer

    def _in_order(self, found: Found) -> Found:
        found = self._connections.idle(self.endpoint).in_order(found)
        self.address = found[0][4][0]
        return found

    async def _ask(self) -> Answer:
        pool = self._connections.idle(self.endpoint)
        # The node may close an idle connection at this moment: what is sent once takes a new one.
        idle = pool.take() if self._request.repeatable else None
        connection = idle or await self._connections.connect(self.endpoint, self._in_order)
        kept = False
        try:
            sent_at, response = await self._send(connection, {})
            body = await self._body(response)
            kept = response.keeps_alive and pool is self._connections.idle(self.endpoint)
        finally:
            if kept:
                pool.put(connection)
            else:
                connection.abort()
        return self._understood(response.status, body, sent_at)

    async def _send(
        self, connection: Connection, headers: dict[str, str]
    ) -> tuple[float, Response]:
        request = self._request
        # The first address of a name may have refused.
        self.address = connection.address
        headers = {**self._connections.headers(self.endpoint), **headers}
        sent_at, self.is_sent, self._last_in_doubt = _clock.now(), True, True
        try:
            await connection.send(request.method, request.path, headers, request.encoded())
            response = await connection.receive()
            self.is_heard = True
            return sent_at, response
        except BadAnswer as error:
            raise Failed(f"{self.endpoint}: {error}", foreign=True, doubt=False) from error
        except OSError as error:
            if why := refused_certificate(error):
                raise Uncertified(f"{self.endpoint}: {why}") from error
            raise Failed(f"{self.endpoint}: {error or type(error).__name__}") from error

    async def _body(self, response: Response) -> bytes:
        try:
            return await response.read_all()
        except (BadAnswer, OSError) as error:
            raise Failed(f"{self.endpoint}: {error}") from error

    def _understood(self, status: int, body: bytes, sent_at: float) -> Answer:
        """Returns a good answer, and raises a refusal or what is wrong with the node."""
        try:
            data = json.loads(body)
        except ValueError:
            data = None
        if isinstance(data, dict):
            if 200 <= status < 300 and self._request.expects in data:
                return Answer(data, sent_at)
            if status >= 400 and "type" in data and "outcome" in data:
                if status == 408 or status >= 500:
                    doubt = data["outcome"] != "not_done"
                    raise Failed(f"{self.endpoint}: {data.get('detail')}", doubt=doubt)
                raise refusal(data)
        start = " ".join(body[:200].decode("utf-8", "replace").split())[:80]
        why = f"{self.endpoint} is no node of oarlock, or is behind a proxy: {status} {start!r}"
        # A proxy in front of the nodes says so while none of them answers it. One of them may have
        # the request.
        by_proxy = status == 429 or status >= 500
        raise Failed(why, foreign=not by_proxy, doubt=by_proxy)

    async def _listen(self, hear: Callable[[dict[str, Any]], None], sends_until: float) -> Answer:
        connection = await self._connections.connect(self.endpoint, self._in_order)
        try:
            accept = {"Accept": "text/event-stream"}
            sent_at, response = await within(SILENCE, self._send(connection, accept))
            if response.content_type != "text/event-stream":
                body = await within(SILENCE, self._body(response))
                try:
                    return self._understood(response.status, body, sent_at)
                except (Failed, OarlockError) as error:
                    if response.status not in (429, 503) or time.monotonic() > sends_until:
                        raise
                    is_open = error.doubt if isinstance(error, Failed) else _is_unsure(error)
                    self._stream_in_doubt |= is_open
                # Streams have bounds of their own. A wait without one is cut after a while and
                # repeated, because nothing shows that its node lives.
                return await within(SILENCE, self._ask())
            events = Events()
            while part := await within(SILENCE, response.read()):
                for kind, text in events.feed(part):
                    if kind == "queued":
                        hear(json.loads(text))
                    elif kind in ("granted", "refused"):
                        status = 200 if kind == "granted" else json.loads(text)["status"]
                        return self._understood(status, text.encode(), sent_at)
            raise Failed(f"{self.endpoint}: the stream ended")
        except (BadAnswer, OSError, KeyError, ValueError) as error:
            raise Failed(f"{self.endpoint}: {error}") from error
        finally:
            connection.abort()


def _is_unsure(error: Exception) -> bool:
    """Whether it is a refusal that leaves the outcome open."""
    return isinstance(error, Refused) and error.problem.get("outcome") == "unknown"


def _is_about_access(error: Refused | Failed) -> bool:
    """Whether another token, certificate or authority could help."""
    if isinstance(error, Refused):
        return error.problem.get("status") in (401, 403)
    return isinstance(error.__cause__, ssl.SSLError)


def _plain(request: Request) -> bytes:
    """Returns a request without a body, as it goes over a connection for many calls."""
    first = f"{request.method} {request.path} HTTP/1.1"
    return f"{first}\r\nHost: oarlock\r\nContent-Length: 0\r\n\r\n".encode("ascii")
