"""What the blocking and the asyncio form have in common: settings, and what a lock tells."""

from __future__ import annotations

import os
from collections.abc import Coroutine, Iterable, Mapping
from dataclasses import replace
from typing import Any, Callable, Literal, TypeVar

from . import _holders, _requests
from ._attempt import Answer
from ._durations import Duration, seconds
from ._engine import Work, engine
from ._holding import Holding
from ._locking import Hear, lost
from ._nodes import Nodes
from ._requests import Claim, Request, Wish
from ._settings import PathLike, clean, read_settings
from ._terms import Terms
from ._turn import Turn, Watcher
from ._types import ClusterState, Grant, Wanted
from ._who import Who

T = TypeVar("T")


class BaseClient:
    """The settings of a client, and its calls as work for the background thread."""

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

    def __repr__(self) -> str:
        endpoints = ",".join(map(str, self._settings.endpoints))
        return f"{type(self).__name__}({endpoints!r})"

    def _who(self, owner: str | None, holder: str | Literal[False] | None, held: bool) -> Who:
        """Returns who asks. An argument wins over its variable."""
        name = self._holder if holder is None else holder
        return Who(
            owner=self._owner if owner is None else owner,
            holder=None if name is False else name,
            held=held,
            is_inherited=holder is None and name is not None,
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

    def _ask(self, request: Request) -> Work[Answer]:
        return self._start(lambda nodes: nodes.ask(request, self._timeout))

    def _turn(self, wish: Wish, hear: Hear) -> Turn:
        return Turn(engine(), self._settings, wish, self._timeout, hear)

    def _keep(
        self,
        claim: Claim,
        ttl: Duration,
        wait: Duration,
        who: Who,
        metadata: Mapping[str, str] | None,
        terms: Terms | None,
        hear: Hear,
    ) -> Work[Grant]:
        wish = _requests.wish(
            [claim], False, ttl, wait, replace(who, is_kept=True), metadata, terms
        )
        return self._start(lambda nodes: _holders.acquire(nodes, wish, self._timeout, hear))

    def _status(self) -> Work[ClusterState]:
        async def status(nodes: Nodes) -> ClusterState:
            request = Request("GET", "/v1/cluster", "members")
            answers = await nodes.each(request, min(self._timeout, 3.0))
            states: list[Any] = [answer.data for answer in answers]
            serving = [state for state in states if state["ready"] and state["leader_id"]]
            found: ClusterState = (serving or states)[0]
            return found

        return self._start(status)


def claims_of(names: Iterable[str | Claim]) -> list[Claim]:
    """Returns what several locks were asked for by: names, or claims with more to say."""
    if isinstance(names, str):
        raise TypeError(f"locks takes several names, not the text {names!r}; see lock")
    return [one if isinstance(one, Claim) else Claim(one) for one in names]


def check_work(work: object) -> None:
    """Raises unless the work of a tick is a function: otherwise it would use up the tick."""
    if not callable(work):
        raise TypeError(f"work is a function that takes the lock, not {work!r}")


class BaseLock:
    """One lock or several, and what is known of them.

    Works without a mutex: a signal handler may ask while the main thread is inside, and a forked
    child would inherit a mutex as another thread of its parent left it.
    """

    #: The last turn, also after its end.
    _turn: Turn | None = None

    def __init__(self, wish: Wish) -> None:
        self._wish = wish
        #: The turn that keeps this object busy, by process: a child is free when its parent is not.
        self._busy: dict[int, Turn] = {}
        #: What ends a turn with this object. Nothing else refers to it.
        self._watchers: dict[Turn, Watcher] = {}

    def __repr__(self) -> str:
        state = "not held" if self._last is None else self._last.state
        return f"<{type(self).__name__} {self._wish.names}: {state}>"

    def _begin(self, turn: Turn) -> None:
        """Notes that this object is in use."""
        if self._busy.setdefault(os.getpid(), turn) is not turn:
            raise RuntimeError(
                f"{self._wish.names}: this object holds or waits already; make another with "
                "client.lock(...), or release this one first"
            )
        self._turn = turn
        self._watchers[turn] = Watcher(turn)

    def _finished(self, turn: Turn) -> None:
        """Notes that this object may be used for another turn."""
        if self._busy.get(os.getpid()) is turn:
            del self._busy[os.getpid()]

    def _to_end(self) -> Turn | None:
        """Returns the turn that a release ends, if this process has one."""
        turn = self._turn
        if turn is None or not turn.is_open:
            return None
        # If the release is interrupted before it begins, the end of this object completes it.
        turn.outlives_object = False
        return turn

    @property
    def _last(self) -> Holding | None:
        """The last grant, also after its end."""
        return None if self._turn is None else self._turn.holding

    def _granted(self) -> Holding:
        holding = self._last
        if holding is None:
            raise RuntimeError(f"{self._wish.names}: not acquired; use `with`, or call acquire()")
        return holding

    @property
    def tokens(self) -> dict[str, int]:
        """The fencing token of each lock, by name."""
        return {lease.name: lease.token for lease in self._granted().leases}

    @property
    def token(self) -> int:
        """The fencing token of the lock.

        Send it along with each write, and let the resource refuse smaller ones.
        """
        leases = self._granted().leases
        if len(leases) > 1:
            raise RuntimeError("several locks are held: see tokens")
        return leases[0].token

    @property
    def lease_id(self) -> str:
        """The right to renew and release the lock: a secret."""
        leases = self._granted().leases
        if len(leases) > 1:
            raise RuntimeError("several locks are held, each with a lease of its own")
        return leases[0].lease_id

    @property
    def wanted(self) -> Wanted | None:
        """Who waited for the lock when it was last renewed, so that a program can give way."""
        return next((it.wanted for it in self._granted().leases if it.wanted), None)

    def remaining(self) -> float:
        """Returns for how many seconds the lock may still be trusted, without another renewal."""
        holding = self._last
        return 0.0 if holding is None else holding.remaining()

    def raise_if_lost(self) -> None:
        """Raises `LockLost` if the lock was lost.

        Call it before each step that must not happen twice.
        """
        holding = self._granted()
        state = holding.state
        if state == "lost":
            raise lost(holding)
        if state != "held":
            raise RuntimeError(f"{self._wish.names}: released already")
