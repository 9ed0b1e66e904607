"""The asyncio form. The background thread works, and the event loop of the program only waits."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Iterable, Mapping
from types import TracebackType
from typing import Any, Callable, Literal, TypeVar, cast

from . import _holders, _requests
from ._base import BaseClient, BaseLock, check_work, claims_of
from ._durations import Duration
from ._engine import Work
from ._errors import LockHeld, LockLost, OarlockError
from ._holding import Holding
from ._keeper import TICK
from ._locking import CLEANUP_SECONDS_MAX
from ._once import Once
from ._requests import Claim, Wish
from ._terms import Terms, once_per
from ._turn import Turn
from ._types import ClusterState, Grant, HolderState, LockState, Place

T = TypeVar("T")


def _tell(loop: asyncio.AbstractEventLoop, call: Callable[..., object], *values: object) -> None:
    """Calls something in the loop of the program, unless that has ended."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *values)


async def _over(once: Once, timeout: float | None = None) -> None:
    """Waits for something that happens in the background, for at most so many seconds."""
    loop, happened = asyncio.get_running_loop(), asyncio.Event()

    def listener() -> None:
        _tell(loop, happened.set)

    timer = None if timeout is None else loop.call_later(timeout, happened.set)
    once.listen(listener)
    try:
        await happened.wait()
    finally:
        once.forget(listener)
        if timer is not None:
            timer.cancel()


async def _finish(work: Work[T]) -> T:
    await _over(work.ended)
    return work.result()


class AsyncClient(BaseClient):
    """A client of one cluster for programs with asyncio. Takes the arguments of `Client`."""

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
        """Returns a lock, which `async with` or `acquire()` takes. See `Client.lock`.

        `on_lost` and `on_wait` are functions or coroutine functions, and run in the event loop.
        """
        claim = Claim(name, shared, permits, limit, lock_delay)
        who = self._who(owner, holder, held)
        wish = _requests.wish([claim], False, ttl, wait, who, metadata, terms)
        return AsyncLock(self, wish, on_lost, on_wait)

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
        """Returns several locks, which are taken together or not at all. See `Client.locks`."""
        who = self._who(owner, holder, held)
        wish = _requests.wish(claims_of(names), True, ttl, wait, who, metadata, terms)
        return AsyncLock(self, wish, on_lost, on_wait)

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
        """Calls `work` on one of several machines, once per tick. See `Client.once`."""
        check_work(work)
        who = self._who(owner, False, False)
        wish = _requests.wish([Claim(name)], False, ttl, 0, who, metadata, once_per(every, terms))
        async with contextlib.AsyncExitStack() as stack:
            try:
                lock = await stack.enter_async_context(AsyncLock(self, wish, on_lost, None))
            except LockHeld as refused:
                if refused.type == "lock-held":
                    return False
                raise
            result = work(lock)
            if inspect.isawaitable(result):
                await result
        return True

    def holder(self, name: str | None = None) -> AsyncNamedHolder:
        """Returns the holder with this name. See `Client.holder`."""
        return AsyncNamedHolder(self, self._holder_name(name))

    async def inspect(self, name: str, *, stale: bool = False) -> LockState:
        """Returns who holds a lock and who waits. `stale` takes the answer of any node."""
        answer = await _finish(self._ask(_requests.inspect(name, stale)))
        return cast(LockState, answer.data)

    async def list(self, prefix: str = "") -> AsyncIterator[LockState]:
        """Yields the locks whose names begin with `prefix`."""
        cursor = None
        while True:
            data = (await _finish(self._ask(_requests.page(prefix, cursor)))).data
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
        """Takes a lock from its holders. See `Client.force_release`."""
        request = _requests.force_release(name, reason, token, all, lock_delay)
        answer = await _finish(self._ask(request))
        return tuple(taken["token"] for taken in answer.data["released"])

    async def status(self) -> ClusterState:
        """Returns what a node knows of the cluster, from one that serves if there is any."""
        return await _finish(self._status())


class AsyncNamedHolder:
    """A holder whose locks outlive this process. See `NamedHolder`."""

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
        """Takes a lock for the holder. See `NamedHolder.acquire`."""
        claim = Claim(lock, shared, permits, limit, lock_delay)
        who = self._client._who(owner, self.name, held)
        work = self._client._keep(claim, ttl, wait, who, metadata, terms, _hear(on_wait))
        try:
            return await _finish(work)
        finally:
            work.cancel()

    async def renew(self, lock: str | None = None, *, ttl: Duration | None = None) -> HolderState:
        """Renews all locks of the holder. See `NamedHolder.renew`."""
        answer = await _finish(self._client._ask(_holders.renewal(self.name, ttl, lock)))
        return cast(HolderState, answer.data)

    async def release(self, lock: str | None = None) -> list[str]:
        """Releases one lock of the holder, or all. See `NamedHolder.release`."""
        answer = await _finish(self._client._ask(_holders.release(self.name, lock)))
        return _holders.released(answer)


class AsyncLock(BaseLock):
    """A lock, or several that are taken together. Made by `AsyncClient`."""

    def __init__(
        self,
        client: AsyncClient,
        wish: Wish,
        on_lost: Callable[[], object] | None,
        on_wait: Callable[[Place], object] | None,
    ) -> None:
        super().__init__(wish)
        self._client = client
        self._on_lost = on_lost
        self._on_wait = on_wait

    async def acquire(self) -> AsyncLock:
        """Takes the lock, and returns this object. A cancelled wait leaves the queue at once.

        Raises `WaitEnded` if another task calls `release()` meanwhile.
        """
        (await self._take()).outlives_object = True
        return self

    async def _take(self) -> Turn:
        turn = self._client._turn(self._wish, _hear(self._on_wait))
        try:
            self._begin(turn)
            await _over(turn.acquiring.begin().ended)
            holding = turn.granted()
            if self._on_lost is not None:
                _Alarm(holding, self._on_lost).look()
            return turn
        except BaseException as error:
            self._finished(turn)
            # Leaves nothing behind.
            ended = turn.end(self._watchers).ended
            # A coroutine whose loop has ended cannot wait any more.
            if not isinstance(error, GeneratorExit):
                await _over(ended, 2 * CLEANUP_SECONDS_MAX)
            raise

    async def release(self) -> None:
        """Gives the lock back, or raises `LockLost` if it was lost before.

        Ends a wait for the lock, too. Does nothing if the lock is neither held nor waited for, and
        in a child of the process that holds it. A cancellation does not stop it.
        """
        if turn := self._to_end():
            try:
                self._finished(turn)
                work = turn.end(self._watchers)
                await _over(work.ended, turn.end_seconds_max())
                if work.ended.has_happened:
                    work.result()
                else:
                    turn.give_up()
            except OarlockError:
                raise
            except BaseException:
                # A signal handler raised, perhaps before the order was given.
                turn.end(self._watchers)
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
            # The error of the body says more.
            if error is None:
                raise

    @property
    def lost(self) -> AsyncLost:
        """Whether the lock was lost: true or false, and something to wait for."""
        return AsyncLost(self._last)


class AsyncLost:
    """Whether a lock was lost. `if lock.lost:` looks, `await lock.lost.wait()` waits."""

    def __init__(self, holding: Holding | None) -> None:
        self._holding = holding

    def is_set(self) -> bool:
        """Returns whether the lock was lost."""
        return self._holding is not None and self._holding.state == "lost"

    __bool__ = is_set

    async def wait(self) -> bool:
        """Waits until the lock is lost or released, and returns whether it was lost."""
        holding = self._holding
        while holding is not None and holding.state == "held":
            # Looks at the clock as well, whatever happens to the thread that renews.
            await _over(holding.ended, min(holding.remaining() + 0.001, TICK))
        return self.is_set()


class _Alarm:
    """Calls `on_lost` in the loop of the program.

    Uses timers, because a task would hold up programs that wait for all of their tasks. Knows
    nothing of the lock object, which could not be collected otherwise.
    """

    def __init__(self, holding: Holding, on_lost: Callable[[], object]) -> None:
        self._holding = holding
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._is_over = False
        holding.ended.listen(lambda: _tell(self._loop, self.look))

    def look(self) -> None:
        """Calls it if the lock is lost, and else looks again later."""
        if self._timer is not None:
            self._timer.cancel()
        state = self._holding.state
        if state == "held":
            # By the clock as well, whatever happens to the thread that renews.
            left = min(self._holding.remaining() + 0.001, TICK)
            self._timer = self._loop.call_later(left, self.look)
        elif state == "lost" and not self._is_over:
            self._is_over = True
            _call(self._on_lost)


def _hear(on_wait: Callable[[Place], object] | None) -> Callable[[dict[str, Any]], None]:
    """Returns what passes the places in a queue to the loop of the program."""
    loop = asyncio.get_running_loop()

    def hear(event: dict[str, Any]) -> None:
        if on_wait is not None:
            _tell(loop, _call, lambda: on_wait(Place.of(event)))

    return hear


def _call(function: Callable[[], object]) -> None:
    """Calls a function or coroutine function of the program, in its loop."""
    result = function()
    if inspect.isawaitable(result):
        call = asyncio.ensure_future(result)
        _calls.add(call)
        call.add_done_callback(_calls.discard)


#: Coroutines of the program's own functions. The loop alone would forget them.
_calls: set[asyncio.Future[Any]] = set()
