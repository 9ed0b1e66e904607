"""Opens connections to the configured nodes and pools them for reuse."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Coroutine
from typing import Any, Callable, TypeVar

from ._credentials import CredentialReloader
from ._http import Connection, Pool
from ._loop import AddressList
from ._settings import Endpoint, Settings

T = TypeVar("T")

#: Timeout for opening a connection, including the TLS handshake.
CONNECT_SECONDS_MAX = 4.0


class AttemptError(Exception):
    """An attempt failed without a definite response. Another node may succeed."""

    def __init__(self, why: str, foreign: bool = False, ambiguous: bool = True) -> None:
        super().__init__(why)
        #: Whether the response came from a server that is not an oarlock node.
        self.foreign = foreign
        #: Whether the request may have been applied, provided that it was sent.
        self.ambiguous = ambiguous


class CertificateRejectedError(AttemptError):
    """The node rejected the client certificate, and therefore did not read the request."""

    def __init__(self, why: str) -> None:
        super().__init__(why, ambiguous=False)


class DeadlineError(Exception):
    """The time limit of `within` has passed."""


async def within(
    limit: float, work: Coroutine[Any, Any, T], discard: Callable[[T], object] = bool
) -> T:
    """Returns the result of `work`, or cancels it after `limit` seconds and raises.

    A result that arrives after the timeout is passed to `discard`, for example to close a
    connection.
    """
    # `asyncio.wait_for` can swallow a cancellation before Python 3.12.
    task = asyncio.ensure_future(work)

    def ended(_: object) -> None:
        if not task.cancelled() and task.exception() is None and not in_time:
            discard(task.result())

    in_time = False
    try:
        in_time = bool((await asyncio.wait({task}, timeout=max(limit, 0)))[0])
    finally:
        task.cancel()
        task.add_done_callback(ended)
    if not in_time:
        raise DeadlineError
    return task.result()


class Connections:
    """The connection pools of all endpoints. Used only on the background event loop."""

    def __init__(self, settings: Settings) -> None:
        self.credentials = CredentialReloader(settings)
        self._pools: dict[Endpoint, Pool] = {}
        #: The TLS context of the pooled connections. They are closed when it is replaced.
        self._tls = settings.tls

    @property
    def settings(self) -> Settings:
        """The current settings."""
        return self.credentials.settings

    async def connect(
        self, endpoint: Endpoint, order: Callable[[AddressList], AddressList]
    ) -> Connection:
        """Opens a new connection. Raises `AttemptError` with the reason if that fails."""
        try:
            opening = Connection.open(endpoint, self.settings, order)
            return await within(CONNECT_SECONDS_MAX, opening, Connection.abort)
        except DeadlineError:
            raise AttemptError(f"{endpoint}: no connection in time") from None
        except (OSError, UnicodeError) as error:
            raise AttemptError(f"{endpoint}: {self._describe(error)}") from error

    def _describe(self, error: Exception) -> str:
        """Describes a connection error for the user, with a hint where one is known."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return f"the certificate is not good: {error.verify_message}; is `ca` its authority?"
        reason = getattr(error, "strerror", None) or str(error) or type(error).__name__
        refused = isinstance(error, (ConnectionRefusedError, UnicodeError))
        if self.settings.tls and isinstance(error, (ssl.SSLError, ConnectionError)) and not refused:
            return f"no TLS connection: {reason}; does the node have a certificate?"
        return reason

    def idle(self, endpoint: Endpoint) -> Pool:
        """Returns the pool of idle connections to an endpoint."""
        if self._tls is not self.settings.tls:
            for pool in self._pools.values():
                pool.close()
            self._tls, self._pools = self.settings.tls, {}
        return self._pools.setdefault(endpoint, Pool())

    def headers(self, endpoint: Endpoint) -> dict[str, str]:
        """Returns the headers that every request carries."""
        headers = {"Host": str(endpoint), "Content-Type": "application/json"}
        if self.settings.token is not None:
            headers["Authorization"] = f"Bearer {self.settings.token}"
        return headers
