"""The nodes of one cluster: their order of preference, and the ways to send them a request.

A request waits for a slot, which bounds the connections of the process. Its first attempt uses the
multiplexed connection if there is one. Unless that succeeds in time, the request follows the retry
rules of `_hedge.py`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Hashable

from . import _clock, _hedge
from ._attempt import UPGRADE, Attempt, EventStream, Reply, multiplexed_reply
from ._batches import RenewalBatches
from ._call import Call
from ._cause import AttemptError, Cause
from ._cluster_id import known_cluster
from ._connections import Connections, DeadlineError, within
from ._errors import Refused, Unreachable
from ._hedge import RetryState, hedge, longer, reuse_delay, unreachable
from ._id_token import IdTokenRefresher
from ._log import warn
from ._multiplex import MultiplexedConnection, Multiplexer
from ._native import forks_without_hooks
from ._priority import is_urgent
from ._requests import Request
from ._scheduler import RenewalScheduler
from ._settings import Endpoint, Settings
from ._turns import RenewalTurn, RenewalTurns
from ._undelivered import UndeliveredReleases
from ._waits import WaitBudget, calls_max

#: A client sends this many requests on dedicated connections before it tries an upgrade, so that a
#: script with one lock needs only one connection.
REQUESTS_BEFORE_UPGRADE: float = 4
#: Even a request with an unlimited wait fails after this many seconds behind other requests.
SPARE_SECONDS_MAX = 3600.0
#: Timeout of each background retry of a release, in seconds.
REDELIVERY_SECONDS = 15.0
#: The waits of a process log the same kind of failure at most once in this many seconds.
RETRY_WARNING_INTERVAL = 30.0


class Nodes:
    """The configured nodes of one cluster. Used only on the background event loop."""

    def __init__(self, settings: Settings, waits: WaitBudget) -> None:
        self.waits = waits
        self._endpoints = settings.endpoints
        self.cluster = known_cluster(settings.source)
        self.connections = Connections(settings)
        self.id_token: IdTokenRefresher | None = None
        if request := settings.source.id_token:
            self.id_token = IdTokenRefresher(request, self.connections.credentials)
        #: Index of the node to try first. It advances when that node fails.
        self._first = 0
        self._batches = RenewalBatches(self)
        self.scheduler = RenewalScheduler(self._batches.send)
        self.undelivered = UndeliveredReleases(self._redeliver)
        #: The monotonic time of the last warning about each kind of failure.
        self._warned_at: dict[Hashable, float] = {}
        #: Whether `prepare` has nothing left to wait for.
        self._is_prepared = False
        #: The multiplexed connections for calls, in the order of the endpoints.
        self._multiplexers = [self.new_multiplexer(endpoint) for endpoint in self._endpoints]
        self._dedicated_requests = 0
        #: Renewals and releases have limits of their own, so that nothing else can delay them.
        self._slots = asyncio.Semaphore(calls_max())
        self._renewal_slots = asyncio.Semaphore(calls_max())
        self._release_slots = asyncio.Semaphore(calls_max())
        self.turns = RenewalTurns(has_single_endpoint=len(self._endpoints) == 1)

    async def send(self, request: Request, call: Call, spare: float = 0) -> Reply:
        """Sends a request with retries, and returns the reply.

        An acquire passes the rest of its wait as `spare`. For that long, time behind other requests
        of this process or behind a rate limit does not count towards the timeout.
        """
        slots = self._release_slots if request.maintains_lease else self._slots
        ends, sent = await self._take_slot(slots, call, spare), None
        try:
            if request.may_multiplex:
                connection = self._multiplexers[self._first].current() or await self._upgrade(ends)
                call.check_cancelled()
                # `hedge` gets the second half of the delay, and notices if this process is slow.
                patience = reuse_delay(ends - _clock.monotonic()) / 2
                if connection is not None and patience > 0:
                    sent = connection.send(request, patience)
            if sent is not None:
                if request.is_write:
                    call.record_sent(sent)
                await sent.wait()
                if reply := multiplexed_reply(sent, self.connections, self.cluster):
                    return reply

            state = RetryState(self, request, call, ends)
            state.wait_ends = call.wait_ends if spare else None
            return await hedge(state, sent)
        finally:
            slots.release()
            if sent is not None and not sent.status:
                sent.abandon()

    async def _upgrade(self, ends: float) -> MultiplexedConnection | None:
        """Opens the multiplexed connection for calls. Returns it if it is worth a short wait."""
        self._dedicated_requests += 1
        if self._dedicated_requests <= REQUESTS_BEFORE_UPGRADE or forks_without_hooks():
            return None
        multiplexer = self._multiplexers[self._first]
        opening = multiplexer.open()
        # Without this wait, each call of a burst would open a connection.
        if opening is not None and self.connections.idle(self._endpoints[self._first]).is_empty:
            now = _clock.monotonic()
            limit = multiplexer.opening_since + reuse_delay(ends - now) / 2 - now
            if limit > 0:
                await asyncio.wait({opening}, timeout=limit)
        return self._multiplexers[self._first].current()

    def new_multiplexer(self, endpoint: Endpoint) -> Multiplexer:
        """Returns the keeper of a further multiplexed connection, which is not open yet."""
        return Multiplexer(
            lambda: self.attempt(UPGRADE, Call(math.inf), endpoint).upgrade(),
            self.connections.credentials,
            self.cluster,
        )

    async def _redeliver(self, request: Request) -> Reply:
        # It takes no slot, so that an outage leaves the slots to new releases.
        call = Call(REDELIVERY_SECONDS)
        return await hedge(RetryState(self, request, call, call.ends))

    def warn_of_retry(self, names: str, kind: Hashable, error: Exception) -> None:
        """Logs why a wait is retried, unless a wait has recently logged a failure of this kind."""
        now = _clock.monotonic()
        if self.cluster.foreign_response:
            self.cluster.warn_once()
        elif now - self._warned_at.get(kind, -math.inf) >= RETRY_WARNING_INTERVAL:
            self._warned_at[kind] = now
            warn("the wait for lock %s is interrupted, retrying: %s", names, str(error))

    async def renew(self, request: Request, call: Call, hedge_delay: float) -> Reply:
        """Sends the renewal of a lease."""
        # The renewals of new grants are not urgent, and must not take the slots of held locks.
        turn = RenewalTurn(hedge_delay) if is_urgent() else None
        slots = self._release_slots if turn is None else self._renewal_slots
        ends = await self._take_slot(slots, call)
        try:
            state = RetryState(self, request, call, ends)
            # Retry until the very end: even a last-moment renewal can save the lock.
            state.sends_until = math.inf
            state.steady_delay, state.turn = hedge_delay, turn
            reply = await hedge(state)
            if turn is not None:
                self.turns.add_connection(state.served_by)
            return reply
        finally:
            slots.release()
            if turn is not None:
                self.turns.end(turn)

    def close(self) -> None:
        """Closes the idle connections, and stops all work in the background."""
        self.undelivered.close()
        self._batches.close()
        for multiplexer in self._multiplexers:
            multiplexer.retire()
        self.connections.close()
        if self.id_token is not None:
            self.id_token.stop()

    async def prepare(self, call: Call, ends: float) -> None:
        """Waits for the first address and the first ID token, until the deadline `ends`."""
        has_address = await self.connections.wait_for_address(ends - _clock.monotonic())
        left = ends - _clock.monotonic()
        if left <= 0 and (problem := self.connections.lookup_problem()):
            raise self.cluster.explain_error(call.final_error(unreachable(problem)))
        if self.id_token is not None:
            await self.id_token.wait_for_token(left)
        self._is_prepared = has_address

    async def _take_slot(self, slots: asyncio.Semaphore, call: Call, spare: float = 0) -> float:
        """Waits until a request may be sent, and returns its deadline."""
        if self._is_prepared and not slots.locked():
            await slots.acquire()
            return call.request_ends()

        began, ends = _clock.monotonic(), call.request_ends()
        await self.prepare(call, ends)
        try:
            limit = ends - _clock.monotonic() + min(spare, SPARE_SECONDS_MAX)
            await within(limit, slots.acquire(), lambda _: slots.release())
        except DeadlineError:
            error = Unreachable(
                "the request timed out behind other requests of this process; check whether the "
                "nodes are slow or down, or send fewer requests at once"
            )
            raise self.cluster.explain_error(call.final_error(error)) from None
        return ends + min(_clock.monotonic() - began, spare)

    async def open_stream(self, request: Request, call: Call) -> EventStream:
        """Opens an event stream at the first node that responds within the timeout."""
        state = RetryState(self, request, call, call.request_ends())
        await self.prepare(call, state.ends)
        delay = min(_hedge.HEDGE_DELAY, state.left / 2)
        while (left := state.left) > 0:
            attempt = state.next()
            work = state.start(attempt, attempt.open_stream(min(left, attempt.backoff + delay)))
            try:
                await asyncio.wait({work})
            except asyncio.CancelledError:
                if not work.cancel() and not work.exception():
                    work.result().close()
                raise
            if stream := await state.evaluate(work):
                return stream
            delay = longer(delay)
        raise state.failure()

    async def each(self, request: Request, call: Call, node_limit: float) -> list[Reply]:
        """Sends a request to all nodes, and returns the replies that arrive within `node_limit`."""

        async def send(endpoint: Endpoint) -> Reply:
            state = RetryState(self, request, call, min(call.ends, _clock.monotonic() + node_limit))
            while True:
                try:
                    return await self.attempt(request, call, endpoint).run(state.left)
                except Refused as rejected:
                    if not await state.outwait_rate_limit(rejected):
                        raise

        await self.prepare(call, call.request_ends())
        found = await asyncio.gather(*map(send, self._endpoints), return_exceptions=True)
        for reply in found:
            if isinstance(reply, BaseException) and not isinstance(reply, AttemptError):
                raise reply
        if replies := [reply for reply in found if isinstance(reply, Reply)]:
            return replies

        errors = [failed for failed in found if isinstance(failed, AttemptError)]
        if all(failed.cause is Cause.WRONG_CLUSTER for failed in errors):
            # Only retries reach the other addresses of a name.
            return [await self.send(request, call)]
        if errors[0].cause is Cause.EXHAUSTED:
            raise Unreachable(str(errors[0]))
        starting = [failed for failed in errors if failed.cause is Cause.STARTING]
        why = str((starting or errors)[0])
        raise self.cluster.explain_error(unreachable(why, is_starting=bool(starting)))

    def avoid(self, endpoint: Endpoint, address: str = "") -> None:
        """Makes later calls start at another node, and later attempts use another address."""
        index = self._endpoints.index(endpoint)
        if self._first == index:
            self._first = (index + 1) % len(self._endpoints)
        self.turns.forget_connections()
        if address:
            self.connections.idle(endpoint).avoid(address)
        self._multiplexers[index].retire()

    def avoid_late(self, late: Attempt, turn: RenewalTurn | None) -> None:
        """Like `avoid`, but a late renewal keeps the only endpoint while others succeed there."""
        if turn is not None:
            turn.late_endpoint = late.endpoint
        if turn is None or not self.turns.is_only_endpoint_working(turn.pace):
            self.avoid(late.endpoint, late.address)
        elif late.address:
            self.connections.idle(late.endpoint).try_last(late.address)

    def in_order(self, preferred: Endpoint | None = None) -> tuple[Endpoint, ...]:
        """Returns the endpoints in the order in which a call tries them."""
        first = self._first if preferred is None else self._endpoints.index(preferred)
        return self._endpoints[first:] + self._endpoints[:first]

    def attempt(
        self,
        request: Request,
        call: Call,
        endpoint: Endpoint,
        backoff: float = 0,
        may_reuse: bool = True,
    ) -> Attempt:
        """Creates an attempt without starting it."""
        return Attempt(
            self.connections, self.cluster, request, endpoint, backoff, self.avoid, may_reuse, call
        )
