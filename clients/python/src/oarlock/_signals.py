"""The state behind `lock.lost` and `lock.ended`, shared by the blocking API and the asyncio API.

A signal that is read while the lock is held describes that grant, and is never cleared. A worker of
an earlier term therefore stops even if it checks its signal only after the next grant.

A signal that is read at any other time, such as before the acquire, describes the most recent grant
of its lock object:

    before the first grant      neither signal is set, and `wait` blocks
    while the lock is held      the same
    after a release             `ended` is set
    after a loss                both are set

It stays set until the next grant. If it were cleared when the next acquire starts, a worker that
missed it would continue while this process waits in the queue. If the first acquire fails, `ended`
is set too, so that no worker waits for a grant that does not come.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from . import _clock
from ._acquisition import Acquisition
from ._event import OneShotEvent
from ._keepalive import CHECK_INTERVAL


class SignalState:
    """The acquisition that the signals of one lock object describe.

    It has no reference to the lock object, which must be garbage-collected to release an abandoned
    lock.
    """

    def __init__(self) -> None:
        self.acquisition: Acquisition | None = None
        #: Set as soon as there is an acquisition.
        self.started = OneShotEvent()

    def follow(self, acquisition: Acquisition) -> None:
        """Makes the signals describe `acquisition`."""
        self.acquisition = acquisition
        self.started.set()

    def for_new_signal(self) -> SignalState:
        """Returns a state that stays with the current grant if there is one, and otherwise this.

        A lost grant is current until the program has released it.
        """
        acquisition = self.acquisition
        if acquisition is None or acquisition.holding is None or not acquisition.is_open:
            return self

        state_of_grant = SignalState()
        state_of_grant.follow(acquisition)
        return state_of_grant


class BaseSignal:
    """A signal of a lock object, which behaves like a `bool`."""

    def __init__(self, state: SignalState) -> None:
        self._state = state

    def is_set(self) -> bool:
        """Returns whether the signal is set."""
        return self._is_set_for(self._state.acquisition)

    def _is_set_for(self, acquisition: Acquisition | None) -> bool:
        raise NotImplementedError

    def __bool__(self) -> bool:
        return self.is_set()

    __hash__ = object.__hash__

    def __eq__(self, other: object) -> bool:
        return self.is_set() == other if isinstance(other, bool) else NotImplemented

    def __repr__(self) -> str:
        return repr(self.is_set())


class BaseLost(BaseSignal):
    """Set if the lock was lost, but not if this program released it."""

    def _is_set_for(self, acquisition: Acquisition | None) -> bool:
        return acquisition is not None and acquisition.is_lost


class BaseEnded(BaseSignal):
    """Set if the lock is no longer held, for any reason."""

    def _is_set_for(self, acquisition: Acquisition | None) -> bool:
        return acquisition is not None and acquisition.has_ended


class SignalWait:
    """One call of `wait`. It stays with its acquisition, so a quick second grant hides no end."""

    def __init__(self, state: SignalState, timeout: float | None) -> None:
        self.acquisition = state.acquisition
        self._state = state
        self._ends = math.inf if timeout is None else _clock.monotonic() + timeout

    def sleeps(self) -> Iterator[tuple[OneShotEvent, float]]:
        """Yields events to wait for, each with a timeout, until the lock or the wait has ended."""
        while (left := self._ends - _clock.monotonic()) > 0:
            self.acquisition = acquisition = self.acquisition or self._state.acquisition
            # Check regularly: no event is set in a forked child.
            left = min(left, CHECK_INTERVAL)
            if acquisition is None:
                yield self._state.started, left
            elif acquisition.has_ended:
                return
            elif (holding := acquisition.holding) is None:
                yield acquisition.acquiring.ended, left
            else:
                # Wake up at the lease deadline too, in case the renewal thread is stuck.
                yield holding.ended, min(left, holding.remaining() + 0.001)
