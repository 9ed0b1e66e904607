"""The asyncio API. All I/O runs on the background thread; the caller's event loop only waits for
results.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import math
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from types import MethodType, TracebackType
from typing import Any, Generic, Literal, NoReturn, TypeVar, cast

from . import _clock, _holders, _requests
from ._acquisition import Acquisition
from ._base import BaseClient, BaseLock, Feed, check_not_generator, check_work, claims_of
from ._durations import Duration, seconds
from ._engine import Watchdog
from ._errors import LockHeld, LockLost, OarlockError
from ._event import OneShotEvent
from ._leading import repeat_terms
from ._release import lost
from ._renewal import HeldLeases
from ._requests import AcquireSpec, Claim
from ._scheduler import CHECK_INTERVAL
from ._signals import BaseEnded, BaseLost, BaseSignal, SignalWait, Subject
from ._terms import Terms
from ._ticks import is_tick_taken
from ._types import ClusterState, Event, Grant, HolderState, Leader, LockState, Place
from ._wakeup import Wakeup

T = TypeVar("T")


def _call_in_loop(
    loop: asyncio.AbstractEventLoop, call: Callable[..., object], *values: object
) -> None:
    """Schedules a call on the application's event loop. Does nothing if that loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(call, *values)


def _running_loop() -> asyncio.AbstractEventLoop:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError(
            "AsyncClient requires an asyncio event loop, and does not support Trio; under Trio, "
            "call the blocking Client through trio.to_thread.run_sync"
        ) from None


class _Sleepers:
    """Wakes the tasks of one application loop. Tasks that are woken together cost one wakeup."""

    def __init__(self) -> None:
        self._due: deque[asyncio.Future[None]] = deque()
        self._wakeup = Wakeup(self._wake_due)

    def wake(self, sleeper: asyncio.Future[None]) -> None:
        """Resolves a future of the loop. Thread-safe."""
        self._due.append(sleeper)
        try:
            self._wakeup.request(sleeper.get_loop())
        except RuntimeError:
            # The loop is closed, and its futures would keep it in `_sleepers`.
            self._due.clear()

    def _wake_due(self) -> None:
        while self._due:
            _resolve(self._due.popleft())


_sleepers: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _Sleepers] = (
    weakref.WeakKeyDictionary()
)


def _resolve(sleeper: asyncio.Future[None]) -> None:
    if not sleeper.done():
        sleeper.set_result(None)


async def _wait_for_event(event: OneShotEvent, timeout: float) -> None:
    """Waits until a background event is set, or until `timeout` seconds have passed."""
    loop, ends = _running_loop(), _clock.monotonic() + timeout
    sleepers = _sleepers.get(loop) or _sleepers.setdefault(loop, _Sleepers())
    # The timer fires early if a test moves the clock of the application's loop.
    while not event.is_set and (left := ends - _clock.monotonic()) > 0:
        sleeper = loop.create_future()
        listener = functools.partial(sleepers.wake, sleeper)
        timer = loop.call_later(left, _resolve, sleeper)
        try:
            event.listen(listener)
            await sleeper
        finally:
            timer.cancel()
            event.unlisten(listener)


async def _wait(call: Watchdog[Any], ends: float = math.inf) -> None:
    """Starts background work, and waits until it ends or until `ends` on the monotonic clock."""
    # Nothing may be sent if the result cannot be awaited.
    _running_loop()
    ended = call.work.begin().ended
    try:
        while not ended.is_set and (left := ends - _clock.monotonic()) > 0:
            await _wait_for_event(ended, min(call.next_check(), left))
    except asyncio.CancelledError as cancelled:
        call.cluster.explain_cancellation(cancelled)
        raise
    # Callbacks that the work has scheduled run first, and a loop of calls starves no other task.
    await asyncio.sleep(0)


async def _finish(call: Watchdog[T]) -> T:
    try:
        await _wait(call)
    finally:
        # A cancelled call continues, so that a release is not lost.
        if call.has_expired:
            call.work.cancel()
    return call.work.result()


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
        reason: str | None = None,
        on_lost: Callable[[], object] | None = None,
        on_wait: Callable[[Place], object] | None = None,
        cancel_on_loss: bool = False,
    ) -> AsyncLock:
        """Returns a lock object; `async with` or `acquire()` acquires it. See `Client.lock`.

        `on_lost` and `on_wait` may be functions or coroutine functions. They run on the caller's
        event loop. With `cancel_on_loss`, a loss or a release by another task cancels the body of
        the `async with` statement, which then raises `LockLost`.
        """
        claim = Claim(name, shared, permits, limit, lock_delay)
        identity = self._identity(owner, holder, held)
        spec = _requests.acquire_spec([claim], False, ttl, wait, identity, metadata, terms, reason)
        return AsyncLock(self, spec, on_lost, on_wait, cancel_on_loss)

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
        reason: str | None = None,
        on_lost: Callable[[], object] | None = None,
        on_wait: Callable[[Place], object] | None = None,
        cancel_on_loss: bool = False,
    ) -> AsyncLock:
        """Returns a lock object that acquires multiple locks atomically. See `Client.locks`."""
        identity = self._identity(owner, holder, held)
        spec = _requests.acquire_spec(
            claims_of(names), True, ttl, wait, identity, metadata, terms, reason
        )
        return AsyncLock(self, spec, on_lost, on_wait, cancel_on_loss)

    async def once(
        self,
        name: str,
        every: Duration,
        work: Callable[[AsyncLock], object],
        *,
        ttl: Duration | None = None,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        terms: Terms | None = None,
        reason: str | None = None,
        on_lost: Callable[[], object] | None = None,
        cancel_on_loss: bool = False,
    ) -> bool:
        """Calls `work` on one of multiple hosts, once per tick. See `Client.once`."""
        check_work(work)
        identity = self._identity(owner, False, False)
        spec = _requests.once_spec(name, every, ttl, identity, metadata, terms, reason)
        lock = AsyncLock(self, spec, on_lost, None, cancel_on_loss)
        async with contextlib.AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(lock)
            except LockHeld as rejected:
                if is_tick_taken(rejected):
                    return False
                raise
            result = work(lock)
            if inspect.isawaitable(result):
                result = await result
            check_not_generator(result)
        return True

    def campaign(
        self,
        name: str,
        *,
        ttl: Duration = 15.0,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        reason: str | None = None,
        on_lost: Callable[[], object] | None = None,
        cancel_on_loss: bool = False,
    ) -> AsyncLock:
        """Returns a lock object that waits for the leadership. See `Client.campaign`."""
        return self.lock(
            name,
            ttl=ttl,
            wait=math.inf,
            holder=False,
            owner=owner,
            metadata=metadata,
            reason=reason,
            on_lost=on_lost,
            cancel_on_loss=cancel_on_loss,
        )

    async def lead(
        self,
        name: str,
        work: Callable[[AsyncLock], Awaitable[object]],
        *,
        ttl: Duration = 15.0,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        reason: str | None = None,
        retry_on: type[Exception] | tuple[type[Exception], ...] = Exception,
    ) -> NoReturn:
        """Runs `work` whenever this process is the leader, until the call is cancelled.

        A loss of the lock cancels `work`. Whenever `work` ends, the client releases the lock, and
        campaigns again after a second. Errors of the campaign and of `work` go to the logger
        `oarlock`. Cancelling the call cancels `work`, waits for its end, and releases the lock.

        An error that does not match `retry_on` is raised instead, unless the lock was lost. The
        call also raises if `work(lock)` itself fails or returns no awaitable.
        """
        check_work(work)
        # Rejects an invalid `retry_on` now, instead of at the first error.
        issubclass(Exception, retry_on)
        leadership = self.campaign(
            name, ttl=ttl, owner=owner, metadata=metadata, reason=reason, cancel_on_loss=True
        )

        async def run_term() -> Exception | None:
            loss: AsyncLost | None = None
            running: Awaitable[object] | None = None
            try:
                async with leadership:
                    loss = leadership.lost
                    running = _start_work(work, leadership)
                    await running
            except Exception as error:
                cannot_start = loss is not None and running is None
                # After a loss, any error may be its consequence, such as an aborted transaction.
                if cannot_start or not (loss or isinstance(error, retry_on)):
                    return error
                raise
            return None

        await repeat_terms(name, run_term)

    async def leader(self, name: str) -> Leader | None:
        """Returns the current leader of an election, or `None` if there is none."""
        return Leader.of((await _finish(self._send(_requests.inspect(name, stale=False)))).data)

    def observe(self, name: str) -> AsyncWatch[Leader | None]:
        """Yields the current leader of an election, and then each change. See `Client.observe`."""
        return AsyncWatch(self._leaders(name))

    def watch(
        self,
        name: str | None = None,
        *,
        prefix: str | None = None,
        from_revision: int | None = None,
    ) -> AsyncWatch[Event]:
        """Yields the events of one lock or a prefix. See `Client.watch`.

        The watch starts when `async with` is entered, or else with the first iteration.
        """
        return AsyncWatch(self._events(name, prefix, from_revision))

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


class AsyncWatch(Generic[T]):
    """An endless asynchronous iterator over events or leaders. See `Watch`."""

    def __init__(self, feed: Feed[T]) -> None:
        self._feed = feed

    async def next(self, timeout: Duration = math.inf) -> T:
        """Returns the next item, or raises `TimeoutError`. Cancelling the call loses no item."""
        ends = _clock.monotonic() + seconds(timeout, "timeout", 0, math.inf)
        while not self._feed.is_closed:
            if items := self._feed.take():
                return items[0]
            with self._feed.fill() as call:
                await _wait(call, ends)
            self._feed.check_deadline(ends)
        raise StopAsyncIteration

    def close(self) -> None:
        """Ends the iteration, also in another task that is waiting for the next item."""
        self._feed.close()

    def __aiter__(self) -> AsyncWatch[T]:
        return self

    async def __anext__(self) -> T:
        return await self.next()

    async def __aenter__(self) -> AsyncWatch[T]:
        try:
            await _finish(self._feed.start())
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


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
        reason: str | None = None,
        on_wait: Callable[[Place], object] | None = None,
    ) -> Grant:
        """Acquires a lock for the holder. See `NamedHolder.acquire`."""
        claim = Claim(lock, shared, permits, limit, lock_delay)
        identity = self._client._identity(owner, self.name, held)
        call = self._client._acquire_persistent(
            claim, ttl, wait, identity, metadata, terms, reason, _queue_listener(on_wait)
        )
        try:
            return await _finish(call)
        finally:
            call.work.cancel()

    async def renew(self, lock: str | None = None, *, ttl: Duration | None = None) -> HolderState:
        """Renews all locks of the holder. See `NamedHolder.renew`."""
        reply = await _finish(self._client._send(_holders.renewal(self.name, ttl, lock)))
        return cast(HolderState, reply.data)

    async def release(self, lock: str | None = None) -> list[str]:
        """Releases one lock of the holder, or all of them. See `NamedHolder.release`."""
        reply = await _finish(self._client._send(_holders.release(self.name, lock)))
        return _holders.released(reply)


def _start_work(
    work: Callable[[AsyncLock], Awaitable[object]], lock: AsyncLock
) -> Awaitable[object]:
    running = work(lock)
    if not inspect.isawaitable(running):
        raise TypeError("work returned no awaitable; define it with `async def work(lock)`")
    return running


def _current_task() -> asyncio.Task[Any] | None:
    try:
        return asyncio.current_task()
    except RuntimeError:
        # The caller is a thread without an event loop.
        return None


class _WithCaller(functools.partial[Coroutine[Any, Any, None]]):
    """Passes the calling task to a coroutine function.

    An `async def` cannot find that task, because `wait_for` and `shield` run it in a new one. This
    is a `partial` so that `inspect.iscoroutinefunction` is still true before Python 3.12.
    """

    def __call__(self, lock: AsyncLock) -> Coroutine[Any, Any, None]:
        return super().__call__(lock, _current_task())


class AsyncLock(BaseLock):
    """One lock, or multiple locks that are acquired atomically. Created by `AsyncClient`.

    Give each task its own object. The end of a `with` block releases whichever grant the object
    has by then, even one that another task has acquired.
    """

    def __init__(
        self,
        client: AsyncClient,
        wish: AcquireSpec,
        on_lost: Callable[[], object] | None,
        on_wait: Callable[[Place], object] | None,
        cancel_on_loss: bool = False,
    ) -> None:
        super().__init__(wish)
        self._client = client
        self._on_lost = on_lost
        self._on_wait = on_wait
        self._cancel_on_loss = cancel_on_loss
        self._scope: _CancelScope | None = None
        if cancel_on_loss:
            release = functools.wraps(AsyncLock.release)(_WithCaller(AsyncLock._release_by))
            vars(self)["release"] = MethodType(release, self)

    async def acquire(self) -> AsyncLock:
        """Acquires the lock and returns this object. The lock is held at that moment.

        Cancelling the call removes the request from the queue immediately. Raises `WaitEnded` if
        another task calls `release()` during the wait.
        """
        if self._cancel_on_loss:
            raise RuntimeError(
                "cancel_on_loss needs a block to cancel; use `async with`, not acquire()"
            )
        (await self._take()).outlives_object = True
        return self

    async def _take(self) -> Acquisition:
        acquisition = self._client._acquisition(self._spec, _queue_listener(self._on_wait))
        try:
            self._begin(acquisition)
            await _wait(acquisition.watchdog)
            while (holding := acquisition.deliver()) is None:
                await _wait(acquisition.watchdog)
            self._signals.follow(acquisition)
            if self._on_lost is not None:
                _EndNotifier(holding, self._on_lost, ("lost",)).check()
            return acquisition
        except BaseException as error:
            self._finished(acquisition)
            # Leave the queue, and release a grant that arrives in the meantime.
            ended = acquisition.end(self._finalizers).ended
            # GeneratorExit means that the event loop is closed, so we cannot await anything.
            if not isinstance(error, GeneratorExit):
                await _wait_for_event(ended, acquisition.end_seconds_max())
            raise

    async def release(self) -> None:
        """Releases the lock. Raises `LockLost` if the lock had already been lost.

        Also cancels a pending `acquire()`. Does nothing if the lock is neither held nor awaited, or
        in a forked child of the process that holds it. The release completes even if the calling
        task is cancelled.
        """
        if acquisition := self._to_end():
            try:
                if self._scope is not None:
                    self._scope.before_release()
                self._finished(acquisition)
                work = acquisition.end(self._finalizers)
                await _wait_for_event(work.ended, acquisition.end_seconds_max())
                if work.ended.is_set:
                    work.result()
                else:
                    acquisition.give_up()
            except OarlockError:
                raise
            except BaseException as error:
                # A signal handler raised, possibly before the release was scheduled.
                acquisition.end(self._finalizers)
                if isinstance(error, asyncio.CancelledError):
                    acquisition.watchdog.cluster.explain_cancellation(error)
                raise

    async def _release_by(self, caller: asyncio.Task[Any] | None) -> None:
        """Replaces `release` on a lock with `cancel_on_loss`, whose block may release it."""
        if self._scope is not None:
            self._scope.allow_release_by(caller)
        await type(self).release(self)

    async def __aenter__(self) -> AsyncLock:
        await self._take()
        if self._cancel_on_loss:
            self._scope = _CancelScope()
            _EndNotifier(self._granted(), self._scope.cancel, ("lost", "released")).check()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._record_result(error)
        scope, self._scope = self._scope, None
        if scope is not None and scope.close() and isinstance(error, asyncio.CancelledError):
            # The end of the lock caused the cancellation, so the caller gets `LockLost` instead.
            holding = self._granted()
            with contextlib.suppress(LockLost):
                await self.release()
            if holding.state == "lost":
                raise lost(holding) from None
            message = (
                f"lock {holding.names} was released by another task, which cancelled the block"
            )
            raise LockLost(message, how="released") from None
        try:
            await self.release()
        except LockLost:
            # Do not mask an exception from the body of the `async with` statement.
            if error is None:
                raise

    @property
    def ended(self) -> AsyncEnded:
        """The signal to stop working: it is set when the lock is lost or released.

        Read while the lock is held, it describes that grant. Otherwise, it follows this object.
        """
        return self._signals.new_signal(AsyncEnded)

    @property
    def lost(self) -> AsyncLost:
        """Like `ended`, but not set when this program releases the lock."""
        return self._signals.new_signal(AsyncLost)


class AsyncEnded(BaseEnded):
    """Set when a lock is no longer held: test `if lock.ended:`, or `await lock.ended.wait()`."""

    async def wait(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released. Returns `False` only after `timeout`."""
        return self._is_set_for(await _wait_for_end(self, timeout))


class AsyncLost(BaseLost):
    """The loss signal of a lock: test it with `if lock.lost:` or `await lock.lost.wait()`."""

    async def wait(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released, and returns whether it was lost."""
        return self._is_set_for(await _wait_for_end(self, timeout))


async def _wait_for_end(signal: BaseSignal, timeout: float | None) -> Subject:
    """Waits until the lock has ended or `timeout` has passed, and returns its subject."""
    wait = SignalWait(signal, timeout)
    for event, sleep_seconds in wait.sleeps():
        await _wait_for_event(event, sleep_seconds)
    return wait.subject


class _CancelScope:
    """Cancels the task that runs the body of an `async with` statement, until the body ends."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None, "the body of `async with` runs in a task"
        self._task = task
        self._is_open = True
        self._has_cancelled = False
        self._earlier = self._task.cancelling()

    def cancel(self) -> None:
        """Cancels the task once, unless it has left the body."""
        if self._is_open and not self._has_cancelled:
            # Inside the task itself, the cancellation could hit an `await` after the body.
            if asyncio.current_task() is self._task:
                asyncio.get_running_loop().call_soon(self.cancel)
            else:
                self._has_cancelled = self._task.cancel()

    def allow_release_by(self, caller: asyncio.Task[Any] | None) -> None:
        """Ends the scope if the caller of `release` is the task that runs the body."""
        if caller is self._task:
            self._is_open = False

    def before_release(self) -> None:
        """Cancels the task before the release is sent, unless the task itself releases the lock."""
        self.allow_release_by(_current_task())
        if asyncio.get_running_loop() is self._task.get_loop():
            # `Task.cancel` is not thread-safe. `_EndNotifier` handles a release on another loop.
            self.cancel()

    def close(self) -> bool:
        """Ends the scope, and returns whether this scope, and nothing else, cancelled the task."""
        self._is_open = False
        return self._has_cancelled and self._task.uncancel() <= self._earlier


class _EndNotifier:
    """Calls a function on the application's event loop when the lock ends in one of `states`.

    It uses timers instead of a task, because a task would block programs that wait for all of their
    tasks. It has no reference to the lock object, which would prevent garbage collection.
    """

    def __init__(
        self, holding: HeldLeases, on_end: Callable[[], object], states: tuple[str, ...]
    ) -> None:
        self._holding = holding
        self._on_end = on_end
        self._states = states
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._has_notified = False
        holding.ended.listen(lambda: _call_in_loop(self._loop, self.check))

    def check(self) -> None:
        """Calls the function if the lock has ended, and otherwise schedules the next check."""
        if self._timer is not None:
            self._timer.cancel()
        state = self._holding.state
        if state == "held":
            # Wake up at the lease deadline too, in case the renewal thread is stuck.
            left = min(self._holding.remaining() + 0.001, CHECK_INTERVAL)
            self._timer = self._loop.call_later(left, self.check)
        elif state in self._states and not self._has_notified and not self._holding.is_inherited:
            self._has_notified = True
            _call(self._on_end)


def _queue_listener(on_wait: Callable[[Place], object] | None) -> Callable[[dict[str, Any]], None]:
    """Returns a listener that forwards `queued` events to `on_wait` on the application's loop."""
    loop = _running_loop()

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
