"""Opens the TCP connection to a node, directly or through an HTTP proxy."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Any

from ._errors import SettingsError
from ._libc import Socket
from ._loop import running_loop
from ._resolver import AddressList
from ._settings import Endpoint, Proxy, Settings, is_loopback

#: If an address has not accepted the connection after this many seconds, the next address of the
#: host name is tried concurrently (RFC 8305).
NEXT_ADDRESS_DELAY = 0.25
#: Maximum size of a proxy's response to `CONNECT`, in bytes.
TUNNEL_RESPONSE_MAX = 16 * 1024


class ProxyRejectedError(OSError):
    """The proxy rejects the client or the destination, so that a retry cannot help."""


async def dial(
    endpoint: Endpoint, settings: Settings, order: Callable[[AddressList], AddressList]
) -> socket.socket:
    """Returns a socket that leads to the endpoint. `order` sorts the resolved addresses.

    Raises `SettingsError` if the access token would be sent in plaintext to another host.
    """
    proxy = settings.source.proxy
    first_hop = endpoint if proxy is None else proxy.address
    if settings.would_leak:
        if is_loopback(first_hop.host) is False:
            raise _leak(first_hop)
        # The proxy resolves the endpoint's name, so the client cannot check the address.
        if proxy is not None and not is_loopback(endpoint.host) and endpoint.host != "localhost":
            raise _leak(endpoint)
    connected = await _connect_to_any(order(await running_loop().resolver.resolve(first_hop)))
    try:
        # A host name can resolve to any address, so check the actual peer.
        if settings.would_leak and not is_loopback(connected.getpeername()[0]):
            raise _leak(first_hop)
        if proxy is not None and settings.tls is not None:
            await _open_tunnel(connected, endpoint, proxy)
    except BaseException:
        connected.close()
        raise
    return connected


async def _connect_to_any(addresses: AddressList) -> socket.socket:
    if len(addresses) == 1:
        return await _connect(addresses[0])
    left = list(addresses)
    attempts: list[asyncio.Future[socket.socket]] = []
    winner = None

    def discard(attempt: asyncio.Future[socket.socket]) -> None:
        if not attempt.cancelled() and attempt.exception() is None and attempt is not winner:
            attempt.result().close()

    try:
        while winner is None:
            if left:
                attempts.append(asyncio.ensure_future(_connect(left.pop(0))))
            pending = [it for it in attempts if not it.done()]
            if not pending:
                # All addresses failed. Report the error of the first.
                return attempts[0].result()
            delay = NEXT_ADDRESS_DELAY if left else None
            await asyncio.wait(pending, timeout=delay, return_when=asyncio.FIRST_COMPLETED)
            winner = next((it for it in attempts if it.done() and not it.exception()), None)
        return winner.result()
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(discard)


async def _connect(address: tuple[Any, ...]) -> socket.socket:
    family, kind, _, _, target = address
    # asyncio disables Nagle's algorithm only if the socket names its protocol.
    opened: socket.socket = Socket(family, kind, socket.IPPROTO_TCP)
    try:
        opened.setblocking(False)
        await asyncio.get_running_loop().sock_connect(opened, target)
    except BaseException:
        opened.close()
        raise
    return opened


async def _open_tunnel(connected: socket.socket, endpoint: Endpoint, proxy: Proxy) -> None:
    loop = asyncio.get_running_loop()
    headers = {"Host": endpoint.authority, **proxy.headers()}
    lines = [f"CONNECT {endpoint.authority} HTTP/1.1", *(f"{k}: {v}" for k, v in headers.items())]
    await loop.sock_sendall(connected, "\r\n".join([*lines, "", ""]).encode("ascii"))
    # The TLS client speaks first, so no bytes of the tunnel can follow the head yet.
    head = b""
    while b"\r\n\r\n" not in head and len(head) < TUNNEL_RESPONSE_MAX:
        part = await loop.sock_recv(connected, 4096)
        if not part:
            raise OSError("the proxy closed the connection")
        head += part
    protocol, _, rest = head.partition(b" ")
    if not protocol.startswith(b"HTTP/1.") or not rest[:3].isdigit():
        raise ProxyRejectedError("the proxy does not speak HTTP/1.1; check OARLOCK_PROXY")
    status = int(rest[:3])
    if 400 <= status < 500 and status != 429:
        raise ProxyRejectedError(proxy_rejection(status))
    if not 200 <= status < 300:
        raise OSError(f"the proxy could not reach the node (status {status})")


def proxy_rejection(status: int) -> str:
    """Describes a rejection by the proxy. Its body is omitted, since it may quote credentials."""
    # Some proxies, such as tinyproxy, respond with 401 to a wrong password.
    if status in (401, 407):
        return (
            f"the proxy requires a valid user and password (status {status}); set them in its URL"
        )
    return f"the proxy rejected CONNECT (status {status}); allow this host and port in the proxy"


def _leak(remote: Endpoint) -> SettingsError:
    return SettingsError(
        f"the access token was not sent, because {remote} is another host and the connection is "
        "not encrypted. Enable TLS with an https:// endpoint or a CA (ca, OARLOCK_CA), or allow "
        "plaintext in a private network (insecure=True, OARLOCK_INSECURE)"
    )
