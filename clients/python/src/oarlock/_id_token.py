"""Fetches the ID token (a JWT) of a GitHub Actions job, and refreshes it.

GitHub's ID tokens last five minutes, which is less than many deployments. A task therefore fetches
a new one after half of that time. Only the first token is waited for, so an issuer that is down or
hangs cannot delay a renewal. The cluster accepts an expired token for leases and waits that already
exist. If it rejects a token as expired, for example because the issuer has retired its key, the
task fetches the next one early.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
import ssl
from dataclasses import replace
from functools import partial
from typing import NoReturn

from . import _clock
from ._connections import DeadlineError, within
from ._credentials import CredentialReloader
from ._dial import dial
from ._errors import OarlockError, SettingsError, Unreachable
from ._http import BadResponseError, Connection
from ._log import warn
from ._loop import running_loop
from ._settings import IdTokenRequest

#: Time limit of one request, from connecting to the end of the response, in seconds.
FETCH_SECONDS_MAX = 5.0
RESPONSE_BYTES_MAX = 64 * 1024
#: Bounds of the exponential backoff after a failed fetch, in seconds. A fetch that hangs and the
#: longest backoff together take less than 10 s, which bounds the recovery from an issuer's outage.
BACKOFF_MIN, BACKOFF_MAX = 0.25, 4.0
#: Limits of the retries for the first token.
FIRST_ATTEMPTS_MAX, FIRST_RETRY_SECONDS = 5, 12.0
#: Bounds of the time between two refreshes, whatever lifetime a token claims, in seconds.
REFRESH_MIN, REFRESH_MAX = 0.5, 3600.0
#: The lifetime that is assumed for a token without `exp` or `iat`, in seconds.
DEFAULT_LIFETIME = 60.0

_FAILED = "cannot get an ID token from GitHub Actions"


class IdTokenRefresher:
    """Supplies the credentials with a current ID token. Used only on the background event loop."""

    def __init__(self, request: IdTokenRequest, credentials: CredentialReloader) -> None:
        self._request = request
        self._credentials = credentials
        self._tls: ssl.SSLContext | None = None
        self._first: asyncio.Future[OarlockError | None] | None = None
        self._refreshing: asyncio.Future[NoReturn] | None = None

    async def wait_for_token(self, limit: float) -> None:
        """Returns once there is a token, or raises the reason why there is none."""
        if self._refreshing is not None:
            return
        if self._first is None or self._first.done():
            self._first = asyncio.ensure_future(self._start())
        first = self._first
        await asyncio.wait({first}, timeout=limit)
        if not first.done():
            raise Unreachable(self._credentials.refresh_error or f"{_FAILED}: no response in time")
        if error := first.result():
            raise type(error)(str(error))

    def stop(self) -> None:
        """Stops fetching tokens."""
        for task in (self._first, self._refreshing):
            if task is not None:
                task.cancel()

    async def _start(self) -> OarlockError | None:
        """Fetches the first token and starts the refreshes. Returns the error if that fails."""
        ends, failures = _clock.monotonic() + FIRST_RETRY_SECONDS, 0
        while True:
            try:
                self._refreshing = asyncio.ensure_future(self._refresh(await self._fetch()))
                return None
            except OarlockError as error:
                backoff = BACKOFF_MIN * 2**failures
                failures += 1
                is_last = failures >= FIRST_ATTEMPTS_MAX or _clock.monotonic() + backoff > ends
                if is_last or isinstance(error, SettingsError):
                    return error
            await asyncio.sleep(backoff)

    async def _refresh(self, delay: float) -> NoReturn:
        backoff, pause = BACKOFF_MIN, REFRESH_MIN
        while True:
            await asyncio.sleep(min(delay, pause))
            is_early = delay > pause and await self._is_rejected_within(delay - pause)
            try:
                delay, backoff = await self._fetch(), BACKOFF_MIN
                # If the cluster rejects the new tokens too, the issuer must not be flooded.
                pause = BACKOFF_MAX if is_early else REFRESH_MIN
            except OarlockError as error:
                if backoff == BACKOFF_MIN:
                    warn("%s; continuing with the previous one", error)
                delay = pause = backoff
                backoff = min(2 * backoff, BACKOFF_MAX)

    async def _is_rejected_within(self, seconds: float) -> bool:
        try:
            return await within(seconds, self._credentials.id_token_rejected.wait())
        except DeadlineError:
            return False

    async def _fetch(self) -> float:
        """Stores a new token, and returns the seconds until it should be refreshed.

        Raises `SettingsError` if a retry is unlikely to help, and `Unreachable` otherwise.
        """
        kind: type[OarlockError] = Unreachable
        try:
            status, body = await within(FETCH_SECONDS_MAX, self._exchange())
        except DeadlineError:
            why = f"no response within {FETCH_SECONDS_MAX:g} s"
        except (BadResponseError, OSError, ValueError) as error:
            why = str(error) or type(error).__name__
        else:
            if parsed := _parse(body):
                token, lifetime = parsed
                self._credentials.use_id_token(token)
                return max(REFRESH_MIN, min(lifetime / 2, REFRESH_MAX))
            why = _describe(status)
            if 300 <= status < 500 and status not in (408, 429):
                kind = SettingsError
        self._credentials.refresh_error = f"{_FAILED}: {why}"
        raise kind(self._credentials.refresh_error)

    async def _exchange(self) -> tuple[int, bytes]:
        """Returns the status of the response, and its body if it is successful."""
        request, settings = self._request, self._credentials.settings
        if request.is_https and self._tls is None:
            self._tls = await running_loop().in_thread(_tls)
        source = replace(settings.source, proxy=request.proxy)
        route = replace(settings, source=source, token=None, tls=self._tls)
        first_hop = request.proxy.address if request.proxy else request.endpoint
        await running_loop().resolver.wait_for_any([first_hop], FETCH_SECONDS_MAX - 1)
        dialing = partial(dial, request.endpoint, route, list)
        connection = await Connection.open(request.endpoint, route, dialing)
        try:
            headers = {
                "Host": request.endpoint.authority.removesuffix(":443" if self._tls else ":80"),
                "Authorization": f"Bearer {request.token}",
                "Accept": "application/json",
                "User-Agent": "oarlock-python",
            }
            await connection.send("GET", request.target, headers, b"")
            response = await connection.receive()
            is_success = 200 <= response.status < 300
            body = await response.read_all(RESPONSE_BYTES_MAX) if is_success else b""
            return response.status, body
        finally:
            connection.abort()


def _tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_default_certs()
    return context


def _describe(status: int) -> str:
    """Describes a response without a token. Its body is omitted, since it may quote secrets."""
    if 200 <= status < 300:
        return "the response contains no JWT"
    if 300 <= status < 400:
        return f"status {status}; redirects are not followed"
    if status in (401, 403):
        advice = "check that the job is still running, and has `permissions: id-token: write`"
        return f"status {status}; {advice}"
    return f"status {status}"


def _parse(body: bytes) -> tuple[str, float] | None:
    """Returns the token and its lifetime, `exp - iat`, so that the wall clock does not matter."""
    try:
        token = json.loads(body)["value"].strip()
        segments = re.fullmatch(r"[\w-]+\.([\w-]+)\.[\w-]*", token, re.ASCII)
        if segments is None:
            return None
        claims = json.loads(base64.urlsafe_b64decode(segments[1] + "=="))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None
    try:
        return token, float(claims["exp"] - claims["iat"])
    except (LookupError, TypeError, OverflowError):
        return token, DEFAULT_LIFETIME
