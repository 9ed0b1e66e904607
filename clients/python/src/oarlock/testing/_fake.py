"""A fake cluster in the memory of the test process.

It replaces only the socket. The client sends its ordinary HTTP requests through an in-memory pipe,
so its retries, renewals and errors are the real ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import json
from collections.abc import AsyncGenerator
from typing import Any, Literal, get_args

from .._client import finish
from .._engine import Watchdog, Work, engine
from .._http import IN_MEMORY_HOST, in_memory
from ._api import FakeApi, Result
from ._cluster import TIMEOUT, Cluster
from ._table import Json, ProblemError

#: See `FakeCluster.start_outage`.
Outage = Literal["unreachable", "lost-requests", "lost-responses"]

#: The endpoints of fake clusters differ only in their port.
_ports = itertools.cycle(range(1, 65536))


class FakeCluster(Cluster):
    """A cluster that needs no binary and no socket. Only this process can reach it.

    It implements exclusive and shared locks, permits, multi-lock acquires, waiting, expiry,
    lock-delays, `once`, `inspect`, `list`, `force_release`, `watch` and elections. Named holders
    and the options in `Terms` raise `Refused` with the type `unsupported`.
    """

    def __init__(self) -> None:
        self._serving: set[asyncio.Future[None]] = set()
        self._outage: Outage | None = None
        #: The tasks whose responses an outage interrupts.
        self._responding: set[asyncio.Task[Any]] = set()

        async def create() -> FakeApi:
            return FakeApi()

        self._api = finish(Watchdog(Work(engine(), create), "starting the fake cluster", TIMEOUT))
        # The controls have a separate endpoint, which no outage affects.
        port, control_port = self._ports = next(_ports), next(_ports)
        in_memory[port] = functools.partial(self._connect, is_control=False)
        in_memory[control_port] = functools.partial(self._connect, is_control=True)
        super().__init__(f"{IN_MEMORY_HOST}:{port}", f"{IN_MEMORY_HOST}:{control_port}")

    def start_outage(self, outage: Outage) -> None:
        """Cuts all clients off from the cluster, and interrupts their waits and watches.

        Their locks are lost at the local deadlines, and their reads raise `Unreachable`. The
        cluster itself keeps running, so leases expire, and the other controls work. `outage`
        selects what happens to writes:

            "unreachable"      They are not applied, and raise `Unreachable`.
            "lost-requests"    They are not applied, and raise `UnknownOutcome`.
            "lost-responses"   They are applied, and raise `UnknownOutcome`.

        A call fails only at the client's `timeout`, so give the client a short one.
        """
        if outage not in get_args(Outage):
            raise ValueError(f"unknown outage {outage!r}; use one of {get_args(Outage)}")

        async def start() -> None:
            self._outage = outage
            for task in self._responding:
                task.cancel()

        finish(Watchdog(Work(engine(), start), "starting the outage", TIMEOUT))

    def end_outage(self) -> None:
        """Ends the outage, if there is one."""
        self._outage = None

    def close(self) -> None:
        """Stops the cluster. Locks that are still held count as released."""

        def stop() -> None:
            self._api.table.close()
            for task in self._serving:
                task.cancel()

        for port in self._ports:
            in_memory.pop(port, None)
        engine().call(stop)
        super().close()

    def _notify_holders(self, name: str, tokens: tuple[int, ...]) -> None:
        if self._outage is None:
            super()._notify_holders(name, tokens)

    def _connect(self, is_control: bool) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        near, far = _PipeEnd(), _PipeEnd()
        near.peer, far.peer = far, near
        task = asyncio.ensure_future(self._serve(far.reader, far.writer(), is_control))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)
        return near.reader, near.writer()

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_control: bool = False
    ) -> None:
        """Responds to the HTTP requests of one connection."""
        task = asyncio.current_task()
        assert task is not None, "each connection has a task"
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while True:
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
                method, target, _ = first.split(" ")
                headers = dict(line.lower().split(": ", 1) for line in lines if line)
                text = await reader.readexactly(int(headers.get("content-length", 0)))
                body = json.loads(text or "{}")
                if self._outage is not None and not is_control:
                    _write(await self._handle_in_outage(method, target, body), writer)
                    continue

                if not is_control:
                    self._responding.add(task)
                try:
                    wants_events = headers.get("accept") == "text/event-stream"
                    result = await self._handle(method, target, body, wants_events)
                    if not isinstance(result, dict):
                        return await _stream(result, reader, writer)
                    _write(result, writer)
                finally:
                    self._responding.discard(task)

    async def _handle(self, method: str, target: str, body: Json, wants_events: bool) -> Result:
        try:
            return await self._api.handle(method, target, body, wants_events)
        except ProblemError as error:
            return error.body

    async def _handle_in_outage(self, method: str, target: str, body: Json) -> Json:
        """Returns the response of a node that is cut off from the leader."""
        outage, detail = self._outage, "the fake cluster simulates an outage"
        if outage == "unreachable":
            return ProblemError(503, "no-leader", detail).body
        if outage == "lost-responses":
            lost = await self._handle(method, target, body, wants_events=True)
            if not isinstance(lost, dict):
                # A waiter's grace period starts when its stream closes.
                await anext(lost)
                await lost.aclose()
        return ProblemError(504, "unknown-outcome", detail, outcome="unknown").body


def _write(body: Json, writer: asyncio.StreamWriter) -> None:
    data = json.dumps(body).encode()
    head = f"HTTP/1.1 {body.get('status', 200)} \r\nContent-Length: {len(data)}\r\n"
    writer.write(f"{head}Content-Type: application/json\r\n\r\n".encode() + data)


async def _stream(
    chunks: AsyncGenerator[str, None], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Writes an event stream until it ends or the client disconnects."""

    async def write() -> None:
        async for chunk in chunks:
            writer.write(chunk.encode())

    async def until_disconnected() -> None:
        with contextlib.suppress(OSError):
            await reader.read()

    writer.write(b"HTTP/1.1 200 \r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n")
    tasks = [asyncio.ensure_future(write()), asyncio.ensure_future(until_disconnected())]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()


class _PipeEnd(asyncio.Transport):
    """One end of an in-memory connection."""

    peer: _PipeEnd

    def __init__(self) -> None:
        super().__init__()
        self.reader = asyncio.StreamReader()
        self._is_closed = False

    def writer(self) -> asyncio.StreamWriter:
        protocol = asyncio.StreamReaderProtocol(self.reader)
        return asyncio.StreamWriter(self, protocol, self.reader, asyncio.get_running_loop())

    def write(self, data: Any) -> None:  # noqa: ANN401
        if not self._is_closed:
            self.peer.reader.feed_data(data)

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        for end in (self, self.peer):
            end._is_closed = True
            end.reader.feed_eof()

    abort = close
