"""A TCP proxy between a client and a node, which can delay, stall or drop traffic."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Callable
from dataclasses import replace

from .mock_server import Response, problem

#: The first bytes of an acquire request.
ACQUIRE = b"POST /v1/locks"
#: A header value that identifies a request for an event stream.
STREAM = b"text/event-stream"
#: The request line of a renewal, with its lease ID.
RENEWAL = re.compile(rb"POST /v1/leases/([^/ ]+)/renew ")
#: The header line of a request that has the client's cluster ID.
CLUSTER_HEADER = re.compile(rb"\r\noarlock-cluster:[^\r]*", re.IGNORECASE)


class Proxy:
    """Forwards connections to one loopback port."""

    def __init__(self, port: int) -> None:
        #: The delay of each chunk of a response, and of a request, in seconds.
        self.delay = self.request_delay = 0.0
        #: Whether to drop all traffic in both directions, while connections stay open.
        self.is_silent = False
        #: Whether requests for event streams are forwarded. Otherwise they are rejected with 429.
        self.has_streams = True
        #: Whether to remove the header `Oarlock-Cluster` from plaintext requests.
        self.drops_cluster_id = False
        #: The number of further plain acquires to reject with 429.
        self.quota_rejections = 0
        #: The number of further responses to acquires to drop, each by closing its connection.
        self.losses = 0
        #: The number of further connections that are accepted, but never forwarded.
        self.hangs = 0
        #: Returns the proxy's own response to a request line such as `GET /v1/cluster`, or `None` to
        #: forward the request.
        self.intercept: Callable[[str], Response | None] = lambda _: None
        #: The heads of the plaintext requests that have arrived, in lower case.
        self.request_heads: list[str] = []
        #: The number of connections that clients have opened.
        self.accepted = 0
        #: The IDs of the leases whose plaintext renewals were forwarded.
        self.renewed_leases: set[bytes] = set()
        #: The port on which the proxy listens, once it has started.
        self.own_port = 0
        self._port = port
        #: Connections from an earlier generation are forgotten.
        self._generation = 0
        self._is_cut = False
        #: Set unless the proxy is stalled.
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._server: asyncio.Server | None = None
        self._connections: set[asyncio.Task[None]] = set()

    async def start(self, host: str = "127.0.0.1", port: int = 0) -> str:
        """Listens on a free port or on a reserved one, and returns the endpoint."""
        self._server = await asyncio.start_server(self._accept, host, port, reuse_port=port > 0)
        self.own_port = self._server.sockets[0].getsockname()[1]
        return f"[{host}]:{self.own_port}" if ":" in host else f"{host}:{self.own_port}"

    def forget_connections(self) -> None:
        """Silently drops all traffic of the existing connections, like a load balancer or NAT that
        has lost its state. Neither side sees them close. New connections work.
        """
        self._generation += 1

    def stall(self) -> None:
        """Holds back all traffic until `heal`, while connections stay open."""
        self._flowing.clear()

    def cut(self) -> None:
        """Closes all connections, and closes new ones immediately until `heal`."""
        self._is_cut = True
        self.disconnect()

    def disconnect(self) -> None:
        """Closes all connections."""
        for connection in self._connections:
            connection.cancel()

    def redirect(self, port: int) -> None:
        """Closes all connections, ends a cut, and forwards new connections to another port."""
        self._port = port
        self._is_cut = False
        self.disconnect()

    def heal(self) -> None:
        """Ends a delay, a stall or a cut."""
        self.delay = self.request_delay = 0.0
        self._is_cut = False
        self._flowing.set()

    async def end(self) -> None:
        """Closes all connections, and stops listening."""
        if self._server is not None:
            self._server.close()
        self.disconnect()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        if self._is_cut:
            writer.close()
            return
        task = asyncio.current_task()
        assert task is not None, "asyncio runs this in a task"
        self._connections.add(task)
        try:
            if self.hangs > 0:
                self.hangs -= 1
                # Only `end` interrupts this wait.
                await asyncio.Event().wait()
            to_node = await asyncio.open_connection("127.0.0.1", self._port)
            with contextlib.closing(writer), contextlib.closing(to_node[1]):
                await self._connect(reader, writer, *to_node)
        except (OSError, asyncio.CancelledError):
            # Nothing awaits this task, so asyncio would log its cancellation.
            writer.close()
        finally:
            self._connections.discard(task)

    def _inspect(self, part: bytes) -> Response | None:
        """Records the request that starts with `part`, if any, and returns the proxy's own response."""
        head = part.partition(b"\r\n\r\n")[0].decode("latin-1")
        request_line, has_version, _ = head.partition(" HTTP/1.1\r\n")
        if not has_version:
            return None
        self.request_heads.append(head.lower())
        return self.intercept(request_line)

    async def _connect(
        self,
        client: asyncio.StreamReader,
        to_client: asyncio.StreamWriter,
        node: asyncio.StreamReader,
        to_node: asyncio.StreamWriter,
    ) -> None:
        is_acquire, generation = False, self._generation

        def forwards() -> bool:
            return not self.is_silent and generation == self._generation

        async def forward_requests() -> None:
            nonlocal is_acquire
            while part := await client.read(65536):
                is_acquire = is_acquire or part.startswith(ACQUIRE)
                if response := self._inspect(part):
                    await _respond(part, client, to_client, response)
                    continue
                if STREAM in part and not self.has_streams and forwards():
                    await reject(part, client, to_client, 429, "quota-exceeded")
                    return
                if part.startswith(ACQUIRE) and STREAM not in part and self.quota_rejections > 0:
                    self.quota_rejections -= 1
                    await reject(part, client, to_client, 429, "quota-exceeded")
                    return
                await asyncio.sleep(self.request_delay)
                await self._flowing.wait()
                if forwards():
                    self.renewed_leases.update(RENEWAL.findall(part))
                    to_node.write(CLUSTER_HEADER.sub(b"", part) if self.drops_cluster_id else part)
                    await to_node.drain()

        async def forward_responses() -> None:
            while part := await node.read(65536):
                if is_acquire and self.losses > 0:
                    self.losses -= 1
                    return
                await asyncio.sleep(self.delay)
                await self._flowing.wait()
                if forwards():
                    to_client.write(part)
                    await to_client.drain()

        ways = [asyncio.ensure_future(forward_requests()), asyncio.ensure_future(forward_responses())]
        try:
            await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
            if generation != self._generation:
                await asyncio.wait(ways)
        finally:
            for way in ways:
                way.cancel()
            await asyncio.gather(*ways, return_exceptions=True)


async def reject(
    part: bytes, client: asyncio.StreamReader, to_client: asyncio.StreamWriter, status: int, kind: str
) -> None:
    """Reads the rest of the request that starts with `part`, and responds like a node that has not
    applied it.
    """
    response = replace(problem(kind, status), headers=("Connection: close",))
    await _respond(part, client, to_client, response)


async def _respond(
    part: bytes, client: asyncio.StreamReader, to_client: asyncio.StreamWriter, response: Response
) -> None:
    """Reads the rest of the request that starts with `part`, and sends the response."""
    head, _, body = part.partition(b"\r\n\r\n")
    lengths = [line.split(b":")[1] for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:")]
    if lengths and len(body) < int(lengths[0]):
        with contextlib.suppress(asyncio.IncompleteReadError):
            await client.readexactly(int(lengths[0]) - len(body))
    to_client.write(response.encode())
    await to_client.drain()
