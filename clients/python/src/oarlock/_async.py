"""The asyncio API. All I/O runs on the background thread; the caller's event loop only waits for
results.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Iterable, Mapping
from types import TracebackType
from typing import Any, Callable, Literal, TypeVar, cast

from . import _holders, _requests
from ._acquisition import Acquisition
from ._base import BaseClient, BaseLock, check_work, claims_of
from ._durations import Duration
from ._engine import Work
from ._errors import LockLost, OarlockError
from ._event import OneShotEvent
from ._keepalive import CHECK_INTERVAL
from ._locking import CLEANUP_SECONDS_MAX
from ._renewal import HeldLeases
from ._requests import AcquireSpec, Claim
from ._terms import Terms
from ._ticks import TickTakenError
from ._types import ClusterState, Grant, HolderState, LockState, Place

T = TypeVar("T")


def _call_in_loop(
    loop: asyncio.AbstractEventLoop, call: Callable[..., object], *values: object
) -> None:
    """Schedules a call on the application's event loop. Does nothing if that loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *values)


async def _wait_for_event(event: OneShotEvent, timeout: float | None = None) -> None:
    """Waits until a background event is set, or until `timeout` seconds have passed."""
    loop, happened = asyncio.get_running_loop(), asyncio.Event()

    def listener() -> None:
        _call_in_loop(loop, happened.set)

    timer = None if timeout is None else loop.call_later(timeout, happened.set)
    event.listen(listener)
    try:
        await happened.wait()
    finally:
        event.unlisten(listener)
        if timer is not None:
            timer.cancel()


async def _finish(work: Work[T]) -> T:
    await _wait_for_event(work.ended)
    return work.result()


class AsyncClient(BaseClient):
    """An asyncio client for one cluster. Takes the same arguments as `Client`."""

    def lock(
        self,
        name: str,
        *,
        ttl: Duration = 30.0,
        wait: Duration = 0.0,
        shared: bool = False,
        permits: int | None = None,
        limit: int | None = None,
        holder: str | Literal[False] | None = None,
        held: bool = False,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        lock_delay: Duration | None = None,
        terms: Terms | None = None,
        on_lost: Callable[[], object] | None = None,
        on_wait: Callable[[Place], object] | None = None,
    ) -> AsyncLock:
        """Returns a lock object; `async with` or `acquire()` acquires it. See `Client.lock`.

        `on_lost` and `on_wait` may be functions or coroutine functions. They run on the caller's
        event loop.
        """
        claim = Claim(name, shared, permits, limit, lock_delay)
        identity = self._identity(owner, holder, held)
        spec = _requests.acquire_spec([claim], False, ttl, wait, identity, metadata, terms)
        return AsyncLock(self, spec, on_lost, on_wait)

    def locks(
        self,
        names: Iterable[str | Claim],
        *,
        ttl: Duration = 30.0,
        wait: Duration = 0.0,
        holder: str | Literal[False] | None = None,
        held: bool = False,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        terms: Terms | None = None,
        on_lost: Callable[[], object] | None = None,
        on_wait: Callable[[Place], object] | None = None,
    ) -> AsyncLock:
        """Returns a lock object that acquires multiple locks atomically. See `Client.locks`."""
        identity = self._identity(owner, holder, held)
        spec = _requests.acquire_spec(claims_of(names), True, ttl, wait, identity, metadata, terms)
        return AsyncLock(self, spec, on_lost, on_wait)

    async def once(
        self,
        name: str,
        every: Duration,
        work: Callable[[AsyncLock], object],
        *,
        ttl: Duration = 30.0,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        terms: Terms | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> bool:
        """Calls `work` on one of multiple hosts, once per tick. See `Client.once`."""
        check_work(work)
        identity = self._identity(owner, False, False)
        spec = _requests.once_spec(name, every, ttl, identity, metadata, terms)
        async with contextlib.AsyncExitStack() as stack:
            try:
                lock = await stack.enter_async_context(AsyncLock(self, spec, on_lost, None))
            except TickTakenError:
                return False
            result = work(lock)
            if inspect.isawaitable(result):
                await result
        return True

    def holder(self, name: str | None = None) -> AsyncNamedHolder:
        """Returns a handle for the named holder. See `Client.holder`."""
        return AsyncNamedHolder(self, self._holder_name(name))

    async def inspect(self, name: str, *, stale: bool = False) -> LockState:
        """Returns the holders and waiters of a lock. See `Client.inspect`."""
        reply = await _finish(self._send(_requests.inspect(name, stale)))
        return cast(LockState, reply.data)

    async def list(self, prefix: str = "") -> AsyncIterator[LockState]:
        """Yields the locks whose names start with `prefix`."""
        cursor = None
        while True:
            data = (await _finish(self._send(_requests.page(prefix, cursor)))).data
            for state in data["locks"]:
                yield state
            cursor = data.get("cursor")
            if cursor is None:
                return

    async def force_release(
        self,
        name: str,
        *,
        reason: str,
        token: int | None = None,
        all: bool = False,
        lock_delay: Duration | None = None,
    ) -> tuple[int, ...]:
        """Revokes the leases of a lock's holders. See `Client.force_release`."""
        request = _requests.force_release(name, reason, token, all, lock_delay)
        reply = await _finish(self._send(request))
        return tuple(taken["token"] for taken in reply.data["released"])

    async def status(self) -> ClusterState:
        """Returns the cluster status as one node reports it, preferring a node that is ready."""
        return await _finish(self._status())


class AsyncNamedHolder:
    """A named holder, whose locks outlive this process. See `NamedHolder`."""

    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self.name = name

    def __repr__(self) -> str:
        return f"<AsyncNamedHolder {self.name!r}>"

    async def acquire(
        self,
        lock: str,
        ttl: Duration,
        *,
        wait: Duration = 0.0,
        shared: bool = False,
        permits: int | None = None,
        limit: int | None = None,
        held: bool = False,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        lock_delay: Duration | None = None,
        terms: Terms | None = None,
        on_wait: Callable[[Place], object] | None = None,
    ) -> Grant:
        """Acquires a lock for the holder. See `NamedHolder.acquire`."""
        claim = Claim(lock, shared, permits, limit, lock_delay)
        identity = self._client._identity(owner, self.name, held)
        work = self._client._acquire_persistent(
            claim, ttl, wait, identity, metadata, terms, _queue_listener(on_wait)
        )
        try:
            return await _finish(work)
        finally:
            work.cancel()

    async def renew(self, lock: str | None = None, *, ttl: Duration | None = None) -> HolderState:
        """Renews all locks of the holder. See `NamedHolder.renew`."""
        reply = await _finish(self._client._send(_holders.renewal(self.name, ttl, lock)))
        return cast(HolderState, reply.data)

    async def release(self, lock: str | None = None) -> list[str]:
        """Releases one lock of the holder, or all of them. See `NamedHolder.release`."""
        reply = await _finish(self._client._send(_holders.release(self.name, lock)))
        return _holders.released(reply)


class AsyncLock(BaseLock):
    """One lock, or multiple locks that are acquired atomically. Created by `AsyncClient`."""

    def __init__(
        self,
        client: AsyncClient,
        wish: AcquireSpec,
        on_lost: Callable[[], object] | None,
        on_wait: Callable[[Place], object] | None,
    ) -> None:
        super().__init__(wish)
        self._client = client
        self._on_lost = on_lost
        self._on_wait = on_wait

    async def acquire(self) -> AsyncLock:
        """Acquires the lock and returns this object.

        Cancelling the call removes the request from the queue immediately. Raises `WaitEnded` if
        another task calls `release()` during the wait.
        """
        (await self._take()).outlives_object = True
        return self

    async def _take(self) -> Acquisition:
        acquisition = self._client._acquisition(self._spec, _queue_listener(self._on_wait))
        try:
            self._begin(acquisition)
            await _wait_for_event(acquisition.acquiring.begin().ended)
            holding = acquisition.granted()
            if self._on_lost is not None:
                _LossNotifier(holding, self._on_lost).check()
            return acquisition
        except BaseException as error:
            self._finished(acquisition)
            # Leave the queue, and release a grant that arrives in the meantime.
            ended = acquisition.end(self._finalizers).ended
            # GeneratorExit means that the event loop is closed, so we cannot await anything.
            if not isinstance(error, GeneratorExit):
                await _wait_for_event(ended, 2 * CLEANUP_SECONDS_MAX)
            raise

    async def release(self) -> None:
        """Releases the lock. Raises `LockLost` if the lock had already been lost.

        Also cancels a pending `acquire()`. Does nothing if the lock is neither held nor awaited, or
        in a forked child of the process that holds it. The release completes even if the calling
        task is cancelled.
        """
        if acquisition := self._to_end():
            try:
                self._finished(acquisition)
                work = acquisition.end(self._finalizers)
                await _wait_for_event(work.ended, acquisition.end_seconds_max())
                if work.ended.is_set:
                    work.result()
                else:
                    acquisition.give_up()
            except OarlockError:
                raise
            except BaseException:
                # A signal handler raised, possibly before the release was scheduled.
                acquisition.end(self._finalizers)
                raise

    async def __aenter__(self) -> AsyncLock:
        await self._take()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            await self.release()
        except LockLost:
            # Do not mask an exception from the body of the `async with` statement.
            if error is None:
                raise

    @property
    def lost(self) -> AsyncLost:
        """The loss signal of this lock. It can be tested with `if` or awaited with `wait()`."""
        return AsyncLost(self._last)


class AsyncLost:
    """The loss signal of a lock: test it with `if lock.lost:` or `await lock.lost.wait()`."""

    def __init__(self, holding: HeldLeases | None) -> None:
        self._holding = holding

    def is_set(self) -> bool:
        """Returns whether the lock was lost."""
        return self._holding is not None and self._holding.state == "lost"

    __bool__ = is_set

    async def wait(self) -> bool:
        """Waits until the lock is lost or released, and returns whether it was lost."""
        holding = self._holding
        while holding is not None and holding.state == "held":
            # Wake up at the lease deadline too, in case the renewal thread is stuck.
            await _wait_for_event(holding.ended, min(holding.remaining() + 0.001, CHECK_INTERVAL))
        return self.is_set()


class _LossNotifier:
    """Calls `on_lost` on the application's event loop when the lock is lost.

    It uses timers instead of a task, because a task would block programs that wait for all of their
    tasks. It has no reference to the lock object, which would prevent garbage collection.
    """

    def __init__(self, holding: HeldLeases, on_lost: Callable[[], object]) -> None:
        self._holding = holding
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._has_notified = False
        holding.ended.listen(lambda: _call_in_loop(self._loop, self.check))

    def check(self) -> None:
        """Calls `on_lost` if the lock is lost. Schedules the next check if it is still held."""
        if self._timer is not None:
            self._timer.cancel()
        state = self._holding.state
        if state == "held":
            # Wake up at the lease deadline too, in case the renewal thread is stuck.
            left = min(self._holding.remaining() + 0.001, CHECK_INTERVAL)
            self._timer = self._loop.call_later(left, self.check)
        elif state == "lost" and not self._has_notified:
            self._has_notified = True
            _call(self._on_lost)


def _queue_listener(on_wait: Callable[[Place], object] | None) -> Callable[[dict[str, Any]], None]:
    """Returns a listener that forwards `queued` events to `on_wait` on the application's loop."""
    loop = asyncio.get_running_loop()

    def listener(event: dict[str, Any]) -> None:
        if on_wait is not None:
            _call_in_loop(loop, _call, lambda: on_wait(Place.of(event)))

    return listener


def _call(function: Callable[[], object]) -> None:
    """Calls a user callback, and runs its result as a task if that is awaitable."""
    result = function()
    if inspect.isawaitable(result):
        call = asyncio.ensure_future(result)
        _calls.add(call)
        call.add_done_callback(_calls.discard)


#: Strong references to running user callbacks. An event loop references its tasks only weakly.
_calls: set[asyncio.Future[Any]] = set()
