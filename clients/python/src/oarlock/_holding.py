"""Leases that are held: renews them, and knows the moment at which they count as lost.

    held ---- release --------------------------> released
      \\----- not renewed, or taken away -------> lost

Both ends are final. Every look at the state compares it with the clock, so a program that was
suspended never sees a lock that it may have lost, even before this module runs again. A forked
child holds nothing: there the locks of its parent are lost from the beginning.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from . import _clock
from ._attempt import Answer
from ._durations import milliseconds
from ._errors import Refused, UnknownOutcome
from ._log import warn
from ._nodes import Nodes
from ._once import Once
from ._requests import Request
from ._types import Wanted

#: A holder has this part of its trust to stop its work after a loss, before another client can hold
#: the lock.
STOP_PART = 1 / 3
#: Renewals are due when this part of the time is over that is left until then.
RENEW_AFTER = 1 / 2
#: Locks with one TTL are renewed at common moments, so many of which are in a TTL.
MOMENTS = 30
#: Shortest pause between two renewals, in seconds.
RENEW_PAUSE_LEAST = 0.005
#: A grant with less of its time left than the first part is renewed at once, and again if the
#: answer was so slow that less than the next part is left.
FRESH_PARTS = (0.9, 0.5, 0.25)
#: A renewal that is not answered within this part of the TTL goes to the next node, too.
PATIENCE_PART, PATIENCE_LEAST, PATIENCE_MOST = 1 / 10, 0.01, 2.0

#: Why the locks are lost if no node says so.
_NOT_RENEWED = "no renewal was acknowledged in time"
_MAX_HOLD_OVER = "its max_hold is over"

#: Refusals after which no renewal can succeed.
_GONE = ("lease-gone", "lease-unknown")

#: How a lease ended, for people.
_HOW = {
    "forced": "it was taken away by force",
    "expired": "it was not renewed in time",
    "released": "it was released by its lease id or the name of its holder",
    "handed-over": "it was handed over",
}


@dataclass
class Lease:
    """One lease of a grant."""

    name: str
    lease_id: str
    token: int
    #: When it counts as lost without another renewal, by the clock of leases.
    until: float
    #: Who waited for the lock at the last renewal.
    wanted: Wanted | None = None


def held_until(sent_at: float, remaining_ms: int | None) -> float:
    """Returns when a lease counts as lost: some time before the trust in it ends."""
    trust = _clock.trusted_until(sent_at, remaining_ms) - sent_at
    return sent_at + trust * (1 - STOP_PART)


def leases_of(answer: Answer) -> list[Lease]:
    """Returns the leases that an answer grants."""
    given: Iterable[dict[str, Any]] = answer.data.get("leases") or [answer.data]
    return [
        Lease(
            name=str(lease["lock"]),
            lease_id=str(lease["lease_id"]),
            token=int(lease["token"]),
            until=held_until(answer.sent_at, lease["remaining_ms"]),
        )
        for lease in given
    ]


class Holding:
    """Leases of one grant, which are kept and lost together."""

    def __init__(
        self, nodes: Nodes, leases: list[Lease], ttl: float, max_hold: float | None = None
    ) -> None:
        self.leases = leases
        #: Whether `max_hold` ends the leases, and no renewal changes that.
        self._is_last = max_hold is not None and max_hold <= ttl
        #: Why it was lost, if it was.
        self.reason = _MAX_HOLD_OVER if self._is_last else _NOT_RENEWED
        #: Happens when it is lost or released.
        self.ended = Once()
        self.nodes = nodes
        self._process = os.getpid()
        #: How long a lease lives at most without a renewal.
        self._ttl = ttl if max_hold is None else min(ttl, max_hold)
        #: How long before the end of `max_hold` the leases count as lost, or 0 without one.
        self._notice = 0.0 if max_hold is None else self._ttl * STOP_PART
        self._state = "held"
        self._expired = False
        #: Whether the program has the leases already.
        self._is_kept = False
        #: When the next renewal is due, by the clock of leases.
        self.due = math.inf
        #: How long one node alone is asked for a renewal.
        self.patience = min(max(self._ttl * PATIENCE_PART, PATIENCE_LEAST), PATIENCE_MOST)
        self._renewing: asyncio.Task[None] | None = None

    # Callable from any thread, and from signal handlers: without a mutex.

    @property
    def is_inherited(self) -> bool:
        """Whether this is the copy of a forked child."""
        return self._process != os.getpid()

    @property
    def state(self) -> str:
        """`held`, `lost` or `released`, at this moment and in this process."""
        if self._state == "held" and self.is_inherited:
            return "lost"
        if self._state == "held" and (self._expired or self._left() <= 0):
            # Final, even if a renewal is acknowledged at this moment.
            self._expired = True
            return "lost"
        return self._state

    def remaining(self) -> float:
        """Returns for how many seconds the holder may go on without another renewal."""
        return max(self._left(), 0.0) if self.state == "held" else 0.0

    def _left(self) -> float:
        return min(lease.until for lease in self.leases) - _clock.now()

    # In the loop.

    async def confirm(self) -> None:
        """Renews at once if some of the TTL is gone, as after a grant whose answer came late."""
        whole = held_until(0, milliseconds(self._ttl))
        for part in FRESH_PARTS:
            if self._left() < whole * part:
                await self._renew(self._ttl)

    def keep(self) -> None:
        """Lets the leases be renewed and watched."""
        self._is_kept = True
        self.plan()
        self.nodes.keeper.keep(self)

    def release(self) -> bool:
        """Ends the renewals. Returns whether the leases were held until now."""
        held = self.state == "held"
        self._end("released" if held else "lost", self.reason)
        return held

    def look(self) -> float:
        """Compares the leases with the clock, and returns for how many seconds they are held."""
        left = self.remaining()
        if not left:
            self._end("lost", self.reason)
        return left

    def plan(self) -> None:
        """Says when the next renewal is due."""
        # Spread, so that locks that were taken together are not all renewed together for ever.
        pause = min(self.remaining(), self._ttl) * RENEW_AFTER * random.uniform(0.7, 1)
        # The time that `max_hold` leaves only shrinks, and must not hasten the renewals.
        least = self._ttl / 3 if self._is_last else RENEW_PAUSE_LEAST
        now = _clock.now()
        due = now + max(pause, least)
        self.due = max(due - due % (self._ttl / MOMENTS), now + least)
        self.nodes.keeper.look_within(self.due - now)

    def renewals(self) -> list[Request]:
        """Returns a request for each lease."""
        return [_renewal(lease) for lease in self.leases]

    def hear(self, index: int, answer: Answer) -> None:
        """Counts the answer to one of these requests."""
        self._extend(self.leases[index], answer)

    def renew(self) -> None:
        """Begins to ask for each lease alone, until that succeeds or they are lost."""
        if self.state == "held":
            self._renewing = asyncio.ensure_future(self._renew_alone())

    async def _renew_alone(self) -> None:
        try:
            await self._renew(self.remaining())
        except Exception as error:
            if isinstance(error, Refused) and error.type in _GONE:
                how = str(error.problem.get("how"))
                self._end("lost", _HOW.get(how, str(error)))
                return
            # Also an error that this package does not know: the next renewal may succeed.
            warn("%s was not renewed: %s", self.names, str(error) or repr(error))
        self.plan()

    async def _renew(self, limit: float) -> None:
        work = [asyncio.ensure_future(self._renew_one(lease, limit)) for lease in self.leases]
        try:
            await asyncio.gather(*work)
        finally:
            for task in work:
                task.cancel()

    async def _renew_one(self, lease: Lease, limit: float) -> None:
        ends = _clock.now() + limit
        while True:
            try:
                answer = await self.nodes.renew(_renewal(lease), ends - _clock.now(), self.patience)
                break
            except (Refused, UnknownOutcome) as error:
                # Anything else, such as a quota, or a token that is renewed soon, may pass before
                # trust ends.
                if isinstance(error, Refused):
                    if error.type in _GONE:
                        raise
                    self.reason = f"{_NOT_RENEWED}: {error}"
                if _clock.now() >= ends:
                    raise
                warn("`%s` is not renewed yet: %s", lease.name, error)
                await asyncio.sleep(self.patience)
        self._extend(lease, answer)

    def _extend(self, lease: Lease, answer: Answer) -> None:
        sent_at, remaining_ms = answer.sent_at, answer.data["remaining_ms"]
        lease.wanted = Wanted.of(answer.data)
        if self._is_kept and self.state != "held":
            # An answer that comes too late revives nothing.
            return
        until = held_until(sent_at, remaining_ms)
        if self._notice and remaining_ms is not None:
            until = min(until, _clock.trusted_until(sent_at, remaining_ms) - self._notice)
            self._is_last = remaining_ms < milliseconds(self._ttl) * 0.9
        self.reason = _MAX_HOLD_OVER if self._is_last else _NOT_RENEWED
        lease.until = max(lease.until, until)

    @property
    def lease_ids(self) -> list[str]:
        """The rights to release the locks."""
        return [lease.lease_id for lease in self.leases]

    @property
    def names(self) -> str:
        """The names of the locks, for messages."""
        return ", ".join(f"`{lease.name}`" for lease in self.leases)

    def _end(self, state: str, reason: str) -> None:
        if self.ended.has_happened:
            return
        self._state, self.reason = state, reason
        self.ended.happen()
        if self._renewing is not None and self._renewing is not asyncio.current_task():
            self._renewing.cancel()
        if state == "lost":
            warn("%s was lost: %s", self.names, reason)


def _renewal(lease: Lease) -> Request:
    return Request("POST", f"/v1/leases/{lease.lease_id}/renew", "remaining_ms")
