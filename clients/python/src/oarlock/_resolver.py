"""Resolves host names, so that slow or failing DNS does not make a healthy cluster unreachable.

A lookup takes 5 s if the first name server is down, and fails if all are. The addresses of the
nodes have rarely changed then. A lookup therefore outlives the attempt that started it, and the
last addresses of each name are kept. Each new connection still starts a lookup, to find a node that
has moved. The answer "no such name" is no failure of DNS, and leaves no address.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from . import _clock
from ._native import original
from ._settings import Endpoint, is_loopback

#: Seconds for which a new connection waits for a lookup.
LOOKUP_WAIT = 0.1

#: The errors with which DNS reports that a name has no address. Some systems lack the second.
_NO_SUCH_NAME = (socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME))

#: The result of `socket.getaddrinfo`.
AddressList = list[tuple[Any, ...]]

#: The last addresses of each name. A forked child inherits them, but not the lookups in progress,
#: whose threads it lacks.
_addresses: dict[str, AddressList] = {}


class Resolver:
    """The DNS lookups of this process. Used only on the background event loop."""

    def __init__(self, in_thread: Callable[[Callable[[], Any]], asyncio.Future[Any]]) -> None:
        self._in_thread = in_thread
        #: The latest lookup of each name, and its start time.
        self._lookups: dict[str, tuple[asyncio.Future[None], float]] = {}
        #: The error of the last lookup that failed, by name.
        self._errors: dict[str, Exception] = {}

    async def resolve(self, endpoint: Endpoint) -> AddressList:
        """Returns the addresses for a new connection, or raises `OSError` if there are none yet."""
        host, port = endpoint.host, endpoint.port
        if _is_address(host):
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            return [(family, socket.SOCK_STREAM, 0, "", (host, port))]
        lookup, began = self._look_up(endpoint)
        # With kept addresses, a lookup that hangs delays only the first connections.
        waited = _clock.monotonic() - began if host in _addresses else 0
        if waited < LOOKUP_WAIT:
            await asyncio.wait({lookup}, timeout=LOOKUP_WAIT - waited)
        found = _addresses.get(host)
        if found is None:
            raise OSError(getattr(self._errors.get(host), "errno", None), self.problem([endpoint]))
        return [(*kind, (target[0], port, *target[2:])) for *kind, target in found]

    async def wait_for_any(self, endpoints: Iterable[Endpoint], limit: float) -> bool:
        """Looks up all endpoints that have no address, and waits until one of them has.

        Returns whether one has. Gives up when all lookups have failed, or after `limit` seconds.
        """
        ends = _clock.monotonic() + limit
        endpoints = list(endpoints)
        pending = self.look_up_missing(endpoints)
        while not any(_has_address(it.host) for it in endpoints):
            left = ends - _clock.monotonic()
            if not pending or left <= 0:
                return False
            _, pending = await asyncio.wait(
                pending, timeout=left, return_when=asyncio.FIRST_COMPLETED
            )
        return True

    def look_up_missing(self, endpoints: Iterable[Endpoint]) -> set[asyncio.Future[None]]:
        """Starts the lookups of the endpoints that have no address, and returns them."""
        return {self._look_up(it)[0] for it in endpoints if not _has_address(it.host)}

    def problem(self, endpoints: Iterable[Endpoint]) -> str:
        """Explains why the first endpoint without an address has none. Empty if all have one."""
        host = next((it.host for it in endpoints if not _has_address(it.host)), None)
        if host is None:
            return ""
        if error := self._errors.get(host):
            return f"the DNS lookup of {host} failed: {getattr(error, 'strerror', None) or error}"
        return f"the DNS lookup of {host} has not finished"

    def _look_up(self, endpoint: Endpoint) -> tuple[asyncio.Future[None], float]:
        """Returns the running lookup of a name and its start time. Starts one if there is none."""
        latest = self._lookups.get(endpoint.host)
        if latest is None or latest[0].done():
            lookup = self._in_thread(partial(self._store_addresses, endpoint))
            latest = self._lookups[endpoint.host] = (lookup, _clock.monotonic())
        return latest

    def _store_addresses(self, endpoint: Endpoint) -> None:
        """Runs on a worker thread, so that the result does not wait for the event loop."""
        getaddrinfo = original("socket", "getaddrinfo")
        host = endpoint.host
        try:
            found = getaddrinfo(host, endpoint.port, 0, socket.SOCK_STREAM)
            if not found:
                raise socket.gaierror(socket.EAI_NONAME, "the name has no address")
        except (OSError, ValueError) as error:
            self._errors[host] = error
            if isinstance(error, socket.gaierror) and error.errno in _NO_SUCH_NAME:
                _addresses.pop(host, None)
        else:
            _addresses[host] = found


def _is_address(host: str) -> bool:
    # Only `getaddrinfo` converts the scope of an IPv6 address.
    return is_loopback(host) is not None and "%" not in host


def _has_address(host: str) -> bool:
    return host in _addresses or _is_address(host)
