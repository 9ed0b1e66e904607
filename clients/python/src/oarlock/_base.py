"""Base classes shared by the blocking API and the asyncio API."""

from __future__ import annotations

import inspect
import os
from collections.abc import Coroutine, Iterable, Mapping
from dataclasses import replace
from typing import Any, Callable, Literal, TypeVar

from . import _holders, _legacy, _requests
from ._acquisition import Acquisition, Finalizer
from ._attempt import Reply
from ._durations import Duration, seconds
from ._engine import Work, engine
from ._identity import Identity
from ._locking import QueueListener, lost
from ._nodes import Nodes
from ._renewal import HeldLeases
from ._requests import AcquireSpec, Claim, Request
from ._settings import PathLike, clean, read_settings
from ._terms import Terms
from ._types import ClusterState, Grant, Wanted

T = TypeVar("T")

#: The number of enclosing leases that one request can list.
_ENCLOSING_MAX = 256


class BaseClient:
    """Holds the settings of a client, and submits its requests to the background thread."""

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        token: str | None = None,
        ca: PathLike | None = None,
        cert: PathLike | None = None,
        key: PathLike | None = None,
        timeout: Duration = 15.0,
        insecure: bool = False,
    ) -> None:
        self._timeout = seconds(timeout, "timeout", 0.001, 86_400)
        self._settings = read_settings(endpoints, token, ca, cert, key, insecure, os.environ)
        self._owner = clean(os.environ.get("OARLOCK_OWNER", "")) or None
        self._holder = clean(os.environ.get("OARLOCK_AS", "")) or None
        enclosing = os.environ.get("OARLOCK_ENCLOSING_LEASES", "").split()
        self._enclosing = tuple(enclosing[-_ENCLOSING_MAX:])

    def __repr__(self) -> str:
        endpoints = ",".join(map(str, self._settings.endpoints))
        return f"{type(self).__name__}({endpoints!r})"

    def _identity(
        self, owner: str | None, holder: str | Literal[False] | None, held: bool
    ) -> Identity:
        """Returns the identity for a request. Arguments take precedence over the environment."""
        name = self._holder if holder is None else holder
        return Identity(
            owner=self._owner if owner is None else owner,
            holder=None if name is False else name,
            held=held,
            is_inherited=holder is None and name is not None and not held,
            enclosing=self._enclosing,
            has_fixed_token=bool(self._settings.token) and not self._settings.source.token_file,
        )

    def _holder_name(self, name: str | None) -> str:
        name = self._holder if name is None else name
        if name is None:
            raise ValueError("pass the name of the holder, or set OARLOCK_AS")
        _requests.check_holder(name)
        return name

    def _start(self, call: Callable[[Nodes], Coroutine[Any, Any, T]]) -> Work[T]:
        background = engine()

        async def run() -> T:
            return await call(background.nodes(self._settings))

        return Work(background, run).begin()

    def _send(self, request: Request) -> Work[Reply]:
        return self._start(lambda nodes: _legacy.send(nodes, request, self._timeout))

    def _acquisition(self, spec: AcquireSpec, listener: QueueListener) -> Acquisition:
        return Acquisition(engine(), self._settings, spec, self._timeout, listener)

    def _acquire_persistent(
        self,
        claim: Claim,
        ttl: Duration,
        wait: Duration,
        identity: Identity,
        metadata: Mapping[str, str] | None,
        terms: Terms | None,
        listener: QueueListener,
    ) -> Work[Grant]:
        spec = _requests.acquire_spec(
            [claim], False, ttl, wait, replace(identity, is_persistent=True), metadata, terms
        )
        return self._start(lambda nodes: _holders.acquire(nodes, spec, self._timeout, listener))

    def _status(self) -> Work[ClusterState]:
        async def status(nodes: Nodes) -> ClusterState:
            request = Request("GET", "/v1/cluster", "members")
            replies = await nodes.each(request, min(self._timeout, 3.0))
            states: list[Any] = [reply.data for reply in replies]
            serving = [state for state in states if state["ready"] and state["leader_id"]]
            found: ClusterState = (serving or states)[0]
            return found

        return self._start(status)


def claims_of(names: Iterable[str | Claim]) -> list[Claim]:
    """Converts the argument of `locks`, a mix of names and `Claim` objects, to claims."""
    if isinstance(names, str):
        raise TypeError(f"locks takes several names, not the text {names!r}; see lock")
    return [one if isinstance(one, Claim) else Claim(one) for one in names]


def check_work(work: object) -> None:
    """Raises unless `work` is callable. The check precedes the acquire, which consumes the tick."""
    if not callable(work):
        raise TypeError(f"work is a function that takes the lock, not {work!r}")


def check_blocking(function: object, what: str) -> None:
    """Raises for a coroutine function, which the blocking API would call but never await."""
    if inspect.iscoroutinefunction(function):
        raise TypeError(f"{what} is a coroutine function, which Client cannot run; use AsyncClient")


class BaseLock:
    """The state of a lock object, shared by `Lock` and `AsyncLock`.

    It deliberately has no mutex. A signal handler may call a method while the main thread is inside
    another, which would deadlock. A forked child could also inherit a mutex that another thread of
    the parent holds.
    """

    #: The most recent acquisition. It is retained after the release.
    _acquisition: Acquisition | None = None

    def __init__(self, spec: AcquireSpec) -> None:
        self._spec = spec
        #: The acquisition in progress, by process id. A forked child may use the object even though
        #: the parent's acquisition is still in progress.
        self._busy: dict[int, Acquisition] = {}
        #: Finalizers that release the lock when this object is garbage-collected. This must be the
        #: only reference to them.
        self._finalizers: dict[Acquisition, Finalizer] = {}

    def __repr__(self) -> str:
        state = "not held" if self._last is None else self._last.state
        return f"<{type(self).__name__} {self._spec.names}: {state}>"

    def _begin(self, acquisition: Acquisition) -> None:
        """Marks this object as in use by `acquisition`, or raises if it is already in use."""
        if self._busy.setdefault(os.getpid(), acquisition) is not acquisition:
            raise RuntimeError(
                f"{self._spec.names}: this object holds or waits already; make another with "
                "client.lock(...), or release this one first"
            )
        self._acquisition = acquisition
        self._finalizers[acquisition] = Finalizer(acquisition)

    def _finished(self, acquisition: Acquisition) -> None:
        """Marks this object as available for another acquisition."""
        if self._busy.get(os.getpid()) is acquisition:
            del self._busy[os.getpid()]

    def _to_end(self) -> Acquisition | None:
        """Returns the acquisition that `release()` must end, if this process has one."""
        acquisition = self._acquisition
        if acquisition is None or not acquisition.is_open:
            return None
        # If the release is interrupted before it is scheduled, the finalizer completes it.
        acquisition.outlives_object = False
        return acquisition

    @property
    def _last(self) -> HeldLeases | None:
        """The leases of the most recent grant, even if they were released or lost."""
        return None if self._acquisition is None else self._acquisition.holding

    def _granted(self) -> HeldLeases:
        holding = self._last
        if holding is None:
            raise RuntimeError(f"{self._spec.names}: not acquired; use `with`, or call acquire()")
        return holding

    @property
    def tokens(self) -> dict[str, int]:
        """The fencing token of each lock, by name."""
        return {lease.name: lease.token for lease in self._granted().leases}

    @property
    def token(self) -> int:
        """The fencing token of the lock.

        Send it with every write, and have the resource reject tokens smaller than the largest it
        has seen.
        """
        leases = self._granted().leases
        if len(leases) > 1:
            raise RuntimeError("several locks are held: see tokens")
        return leases[0].token

    @property
    def lease_id(self) -> str:
        """The lease id. Treat it as a secret: anyone who has it can renew or release the lock."""
        leases = self._granted().leases
        if len(leases) > 1:
            raise RuntimeError("several locks are held, each with a lease of its own")
        return leases[0].lease_id

    @property
    def wanted(self) -> Wanted | None:
        """The waiters as of the last renewal, or `None`. A program can use it to yield the lock."""
        return next((it.wanted for it in self._granted().leases if it.wanted), None)

    def remaining(self) -> float:
        """Returns the number of seconds for which the lock is safe to use without a renewal."""
        holding = self._last
        return 0.0 if holding is None else holding.remaining()

    def raise_if_lost(self) -> None:
        """Raises `LockLost` if the lock was lost.

        Call it before each step that must not run concurrently with another holder.
        """
        holding = self._granted()
        state = holding.state
        if state == "lost":
            raise lost(holding)
        if state != "held":
            raise RuntimeError(f"{self._spec.names}: released already")
