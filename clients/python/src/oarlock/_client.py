"""The blocking form: for scripts, threads, and everything without an event loop."""

from __future__ import annotations

import contextlib
import queue
import sys
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from types import TracebackType
from typing import Any, Callable, Literal, Optional, TypeVar, cast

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

#: On Windows, Ctrl-C does not interrupt a wait, but is seen between two of them.
_WAIT_SECONDS_MAX = 0.2 if sys.platform == "win32" else None

_Places = queue.SimpleQueue[Optional[dict[str, Any]]]


def _wait(work: Work[Any], places: _Places, hear: Callable[[dict[str, Any]], object]) -> None:
    """Waits for the end of work in the background, and passes on what it tells meanwhile."""
    work.ended.listen(lambda: places.put(None))
    while True:
        try:
            event = places.get(timeout=_WAIT_SECONDS_MAX)
        except queue.Empty:
            continue
        if event is None:
            return
        hear(event)


def _finish(work: Work[T]) -> T:
    _wait(work, queue.SimpleQueue(), bool)
    return work.result()


def _has_ended(once: Once, seconds: float) -> bool:
    """Waits for at most so many seconds."""
    ends = time.monotonic() + seconds
    while not once.has_happened and (left := ends - time.monotonic()) > 0:
        once.wait(min(left, _WAIT_SECONDS_MAX or left))
    return once.has_happened


class Client(BaseClient):
    """A client of one cluster. Safe to use from several threads, and cheap to make.

    Without arguments it reads the variables of the command line: `OARLOCK_ENDPOINTS`,
    `OARLOCK_ACCESS_TOKEN`, `OARLOCK_TOKEN_FILE`, `OARLOCK_CA`, `OARLOCK_CERT`, `OARLOCK_KEY`,
    `OARLOCK_INSECURE`, `OARLOCK_OWNER` and `OARLOCK_AS`. `timeout` bounds each call, not counting
    the wait that it asks for.
    """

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
    ) -> Lock:
        """Returns a lock, which `with` or `acquire()` takes.

        name: any text; slashes group locks.
        ttl: how long the lock outlives this process, at least 0.5 s. It is renewed long before.
        wait: how long to stand in the queue if the lock is held. 0 raises `LockHeld` at once, and
            `math.inf` waits without an end.
        shared: share the lock with other shared holders.
        permits, limit: take so many of so many permits, as of a semaphore.
        holder: the name of a holder. If it has the lock, this one shares its token at once, and a
            release leaves the holder its lock. The default is `OARLOCK_AS`, for locks that this
            holder has or waits for; `False` turns that off.
        held: raise `NotHeld` unless that holder has the lock already.
        owner, metadata: what others see of the holder.
        lock_delay: how long the lock stays closed if this holder is lost instead of releasing it.
        terms: a build number, a priority, limits to the hold, or how to pass a freeze.
        on_lost: called in a thread of its own when the lock is lost, before another can have it.
        on_wait: called with each `Place` in the queue.
        """
        claim = Claim(name, shared, permits, limit, lock_delay)
        who = self._who(owner, holder, held)
        wish = _requests.wish([claim], False, ttl, wait, who, metadata, terms)
        return Lock(self, wish, on_lost, on_wait)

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
    ) -> Lock:
        """Returns several locks, which are taken together or not at all.

        The order of the names cannot cause a deadlock. A `Claim` says more about one of them.
        """
        who = self._who(owner, holder, held)
        wish = _requests.wish(claims_of(names), True, ttl, wait, who, metadata, terms)
        return Lock(self, wish, on_lost, on_wait)

    def once(
        self,
        name: str,
        every: Duration,
        work: Callable[[Lock], object],
        *,
        ttl: Duration = 30.0,
        owner: str | None = None,
        metadata: Mapping[str, str] | None = None,
        terms: Terms | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> bool:
        """Calls `work` on one of several machines, once per tick, and returns whether this one did.

        The first caller holds the lock during `work`, and the lock stays closed for nine tenths of
        `every`, also if `work` fails. All others return `False` at once. A freeze raises
        `LockHeld`. `OARLOCK_AS` has no effect.
        """
        check_work(work)
        who = self._who(owner, False, False)
        wish = _requests.wish([Claim(name)], False, ttl, 0, who, metadata, once_per(every, terms))
        with contextlib.ExitStack() as stack:
            try:
                lock = stack.enter_context(Lock(self, wish, on_lost, None))
            except LockHeld as refused:
                if refused.type == "lock-held":
                    return False
                raise
            work(lock)
        return True

    def holder(self, name: str | None = None) -> NamedHolder:
        """Returns the holder with this name, by default `OARLOCK_AS`. Sends nothing yet."""
        return NamedHolder(self, self._holder_name(name))

    def inspect(self, name: str, *, stale: bool = False) -> LockState:
        """Returns who holds a lock and who waits. `stale` takes the answer of any node."""
        answer = _finish(self._ask(_requests.inspect(name, stale)))
        return cast(LockState, answer.data)

    def list(self, prefix: str = "") -> Iterator[LockState]:
        """Yields the locks whose names begin with `prefix`."""
        cursor = None
        while True:
            data = _finish(self._ask(_requests.page(prefix, cursor))).data
            yield from data["locks"]
            cursor = data.get("cursor")
            if cursor is None:
                return

    def force_release(
        self,
        name: str,
        *,
        reason: str,
        token: int | None = None,
        all: bool = False,
        lock_delay: Duration | None = None,
    ) -> tuple[int, ...]:
        """Takes a lock from the holder with this token, or from all, and returns their tokens.

        The lock then stays closed for `lock_delay`, or for what remained of the lease, because the
        holder may not know yet.
        """
        request = _requests.force_release(name, reason, token, all, lock_delay)
        answer = _finish(self._ask(request))
        return tuple(taken["token"] for taken in answer.data["released"])

    def status(self) -> ClusterState:
        """Returns what a node knows of the cluster, from one that serves if there is any."""
        return _finish(self._status())


class NamedHolder:
    """A holder whose locks outlive this process. Made by `Client.holder`.

    Each client with this name and the same access token or certificate is this holder. Its locks
    end when it releases them, or when no client has used the name for its TTL.
    """

    def __init__(self, client: Client, name: str) -> None:
        self._client = client
        self.name = name

    def __repr__(self) -> str:
        return f"<NamedHolder {self.name!r}>"

    def acquire(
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
        """Takes a lock for the holder. Nothing renews it in the background.

        A repeat returns the same token, and its arguments replace the earlier ones. An interrupted
        call releases nothing: call `release(lock)` if the holder should not have the lock.

        ttl: how long the holder lives after each use of its name: up to 366 days, or `math.inf`.
        The other arguments are those of `Client.lock`.
        """
        claim = Claim(lock, shared, permits, limit, lock_delay)
        who = self._client._who(owner, self.name, held)
        places: _Places = queue.SimpleQueue()
        work = self._client._keep(claim, ttl, wait, who, metadata, terms, places.put)
        try:
            _wait(work, places, lambda event: on_wait and on_wait(Place.of(event)))
        finally:
            work.cancel()
        return work.result()

    def renew(self, lock: str | None = None, *, ttl: Duration | None = None) -> HolderState:
        """Renews all locks of the holder, and returns what it has. `ttl` replaces its TTL.

        Raises `NotHeld` if the holder has ended, or does not hold `lock`.
        """
        answer = _finish(self._client._ask(_holders.renewal(self.name, ttl, lock)))
        return cast(HolderState, answer.data)

    def release(self, lock: str | None = None) -> list[str]:
        """Releases one lock of the holder, or all, and leaves their queues. May be repeated.

        Returns the names of these locks. Programs that still work under them lose them.
        """
        answer = _finish(self._client._ask(_holders.release(self.name, lock)))
        return _holders.released(answer)


class Lock(BaseLock):
    """A lock, or several that are taken together. Made by `Client.lock` and `Client.locks`."""

    def __init__(
        self,
        client: Client,
        wish: Wish,
        on_lost: Callable[[], object] | None,
        on_wait: Callable[[Place], object] | None,
    ) -> None:
        super().__init__(wish)
        self._client = client
        self._on_lost = on_lost
        self._on_wait = on_wait

    def acquire(self) -> Lock:
        """Takes the lock, and returns this object. An interrupted wait leaves the queue at once.

        Raises `WaitEnded` if a signal handler or another thread calls `release()` meanwhile.
        """
        self._take().outlives_object = True
        return self

    def _take(self) -> Turn:
        places: _Places = queue.SimpleQueue()
        turn = self._client._turn(self._wish, places.put)
        try:
            self._begin(turn)
            _wait(turn.acquiring.begin(), places, self._hear)
            holding = turn.granted()
            if self._on_lost is not None:
                # Now, because a system that is short of threads might have none at the loss.
                watch = [holding, self._on_lost]
                threading.Thread(target=_watch, args=watch, name="oarlock", daemon=True).start()
            return turn
        except BaseException:
            self._finished(turn)
            # Leaves nothing behind.
            turn.end(self._watchers).ended.wait(2 * CLEANUP_SECONDS_MAX)
            raise

    def _hear(self, event: dict[str, Any]) -> None:
        if self._on_wait is not None:
            self._on_wait(Place.of(event))

    def release(self) -> None:
        """Gives the lock back, or raises `LockLost` if it was lost before.

        Ends a wait for the lock, too. Does nothing if the lock is neither held nor waited for, and
        in a child of the process that holds it.
        """
        if turn := self._to_end():
            try:
                self._finished(turn)
                work = turn.end(self._watchers)
                if _has_ended(work.ended, turn.end_seconds_max()):
                    work.result()
                else:
                    turn.give_up()
            except OarlockError:
                raise
            except BaseException:
                # A signal handler raised, perhaps before the order was given.
                turn.end(self._watchers)
                raise

    def __enter__(self) -> Lock:
        self._take()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self.release()
        except LockLost:
            # The error of the body says more.
            if error is None:
                raise

    @property
    def lost(self) -> Lost:
        """Whether the lock was lost: true or false, and something to wait for."""
        return Lost(self._last)


class Lost:
    """Whether a lock was lost. `if lock.lost:` looks, `lock.lost.wait()` waits."""

    def __init__(self, holding: Holding | None) -> None:
        self._holding = holding

    def is_set(self) -> bool:
        """Returns whether the lock was lost."""
        return self._holding is not None and self._holding.state == "lost"

    __bool__ = is_set

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released, and returns whether it was lost."""
        ends = None if timeout is None else time.monotonic() + timeout
        holding = self._holding
        while holding is not None and holding.state == "held":
            # Looks at the clock as well, whatever happens to the thread that renews.
            left = min(holding.remaining() + 0.001, _WAIT_SECONDS_MAX or TICK)
            if ends is not None:
                left = min(left, ends - time.monotonic())
                if left <= 0:
                    break
            holding.ended.wait(left)
        return self.is_set()


def _watch(holding: Holding, on_lost: Callable[[], object]) -> None:
    if Lost(holding).wait():
        on_lost()
