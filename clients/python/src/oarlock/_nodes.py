"""Sends requests to a cluster, with retries, failover and hedging.

A request first goes to one node. If that node does not respond within the hedging delay, the
request is also sent to the next node, and the first response wins. A hung node thus costs only the
hedging delay, and a cluster that is merely slow can still complete the first attempt. Duplicates
are safe because only idempotent requests are hedged or retried after an ambiguous failure.

An attempt has one of three results:

    response      return the reply, or raise the rejection
    not applied   try the next node; raise `Unreachable` at the deadline
    ambiguous     try the next node; raise `UnknownOutcome` at the deadline

If every node rejects the client certificate, the call fails early, since retries cannot help.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Sequence
from typing import Any, Callable

from ._attempt import PIPELINE_UPGRADE, Attempt, Reply
from ._connections import AttemptError, CertificateRejectedError, Connections, DeadlineError, within
from ._errors import (
    LockHeld,
    OarlockError,
    Refused,
    SettingsError,
    UnknownOutcome,
    Unreachable,
    certificate_error,
)
from ._http import CALLS_MAX
from ._keepalive import KeepAliveScheduler
from ._requests import Request
from ._settings import Endpoint, Settings

#: Seconds without a response after which a request is also sent to the next node.
HEDGE_DELAY = 3.0
#: The hedging delay grows by this factor per unresponsive node, to limit the load on a slow
#: cluster.
HEDGE_DELAY_GROWTH = 1.5
#: Proxies and older nodes do not support pipelined connections. After all endpoints reject one, the
#: client waits this many seconds before it tries again.
PIPELINE_RETRY_SECONDS = 60.0
#: The shortest wait that a request can specify, in seconds.
SHORTEST_WAIT = 0.001
#: Bounds of the exponential backoff after all nodes have failed, in seconds. Jitter halves it at
#: most.
BACKOFF_MIN, BACKOFF_MAX = 0.05, 1.0
#: A write is not retried within this many seconds of the deadline, or within the second half of a
#: shorter timeout.
LAST_ATTEMPT_SECONDS = 0.2
#: A backoff that outlasts the call. It suppresses a retry that would start too late.
BACKOFF_NEVER = 3600.0


def is_inconclusive(rejected: Refused) -> bool:
    """Returns whether a rejection applies only to this copy of the request, as a 429 does."""
    return rejected.problem.get("status") == 429 or rejected.problem.get("outcome") == "unknown"


def _retrieve(task: asyncio.Future[Any]) -> None:
    """Retrieves the exception of a task, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()


class Nodes:
    """The configured nodes of one cluster. Used only on the background event loop."""

    def __init__(self, settings: Settings) -> None:
        self._endpoints = settings.endpoints
        self.connections = Connections(settings)
        #: Index of the node to try first. It advances when that node fails.
        self._first = 0
        self.scheduler = KeepAliveScheduler(self.send_pipelined)
        #: The monotonic time before which no pipelined connection is attempted.
        self._pipeline_retry_at = 0.0
        self._slots = asyncio.Semaphore(CALLS_MAX)
        self._renewal_slots = asyncio.Semaphore(CALLS_MAX)

    async def send(self, request: Request, limit: float) -> Reply:
        """Sends a request with retries, and returns the reply within `limit` seconds."""
        return await self._send_limited(_RetryState(self, request, limit), limit)

    async def renew(self, request: Request, limit: float, hedge_delay: float) -> Reply:
        """Sends a renewal. It has a separate concurrency limit, so other requests cannot delay
        it.
        """
        # Retry until the very end: even a last-moment renewal can save the lock.
        state = _RetryState(self, request, math.inf)
        return await self._send_limited(state, limit, self._renewal_slots, hedge_delay)

    async def send_pipelined(
        self,
        requests: Sequence[Request],
        hedge_delay: float,
        listener: Callable[[int, Reply], object],
    ) -> None:
        """Pipelines requests over one connection, and passes each index and reply to `listener`.

        Requests that are rejected or get no response are skipped. The caller retries them
        individually.
        """
        if time.monotonic() < self._pipeline_retry_at:
            return
        completed = unsupported = 0

        def note(reply: Reply | None) -> None:
            nonlocal completed
            completed += 1
            if reply is not None:
                listener(completed - 1, reply)

        for endpoint in self.in_order():
            attempt = self.attempt(PIPELINE_UPGRADE, endpoint, 0)
            try:
                await attempt.run_pipelined(requests[completed:], hedge_delay, note)
                return
            except AttemptError as failed:
                unsupported += failed.foreign
        if unsupported == len(self._endpoints):
            self._pipeline_retry_at = time.monotonic() + PIPELINE_RETRY_SECONDS

    async def acquire(self, request: Request, limit: float) -> Reply:
        """Sends an acquire that does not wait.

        The cluster does not record an immediate rejection for deduplication. If the request was
        hedged, a delayed copy at an unresponsive node could therefore acquire the locks after this
        call has reported a failure. To make the rejection final, the request is sent once more with
        a wait of 1 ms. The cluster records that outcome and returns it for all copies.
        """
        state = _RetryState(self, request, limit)
        try:
            return await self._send_limited(state, limit)
        except LockHeld as rejected:
            if state.copies < 2:
                raise
            try:
                return await self.send(request.with_wait(SHORTEST_WAIT), limit)
            except OarlockError as error:
                if isinstance(error, Refused) and not is_inconclusive(error):
                    raise rejected from None
                raise UnknownOutcome(
                    f"the lock was held, and a silent node may still take it: {error}"
                ) from error

    async def _send_limited(
        self,
        state: _RetryState,
        limit: float,
        slots: asyncio.Semaphore | None = None,
        hedge_delay: float | None = None,
    ) -> Reply:
        slots, ends = slots or self._slots, time.monotonic() + limit
        try:
            # Time spent waiting for a slot does not count towards the hedging delay.
            await within(limit, slots.acquire(), lambda _: slots.release())
        except DeadlineError:
            raise state.failure("too many calls of this program are under way") from None
        try:
            return await self._send_with_retries(state, ends, hedge_delay or HEDGE_DELAY)
        finally:
            slots.release()

    async def _send_with_retries(
        self, state: _RetryState, ends: float, hedge_delay: float
    ) -> Reply:
        request = state.request
        waiting: set[asyncio.Task[Reply]] = set()
        try:
            while (left := ends - time.monotonic()) > 0:
                attempt = state.next()
                newest = asyncio.ensure_future(attempt.run(left))
                newest.add_done_callback(_retrieve)
                waiting.add(newest)
                hedge_at = time.monotonic() + attempt.backoff + hedge_delay
                if not request.idempotent:
                    hedge_at = ends
                while newest in waiting:
                    left = min(hedge_at, ends) - time.monotonic()
                    done, waiting = await asyncio.wait(
                        waiting, timeout=max(left, 0), return_when=asyncio.FIRST_COMPLETED
                    )
                    if not done:
                        self.avoid(attempt)
                        hedge_delay *= HEDGE_DELAY_GROWTH
                        break
                    for task in done:
                        if reply := state.evaluate(task):
                            return reply
        finally:
            for task in waiting:
                task.cancel()
        raise state.failure()

    async def follow(
        self, request: Request, limit: float, listener: Callable[[dict[str, Any]], None]
    ) -> Reply:
        """Sends a waiting acquire as an event stream, and fails over when the stream goes idle.

        Passes each `queued` event to `listener`.
        """
        ends, state = time.monotonic() + limit, _RetryState(self, request, limit)
        while (left := ends - time.monotonic()) > 0:
            attempt = state.next()
            work = asyncio.ensure_future(attempt.listen(listener, state.sends_until))
            work.add_done_callback(_retrieve)
            try:
                await asyncio.wait({work}, timeout=left)
            finally:
                work.cancel()
            if work.done() and (reply := state.evaluate(work)):
                return reply
        raise state.failure()

    async def each(self, request: Request, limit: float) -> list[Reply]:
        """Sends a request to all nodes concurrently, and returns the replies that arrive."""
        attempts = [self.attempt(request, endpoint, 0) for endpoint in self._endpoints]
        found = await asyncio.gather(*(one.run(limit) for one in attempts), return_exceptions=True)
        for reply in found:
            if isinstance(reply, BaseException) and not isinstance(reply, AttemptError):
                raise reply
        if replies := [reply for reply in found if isinstance(reply, Reply)]:
            return replies
        raise Unreachable(_unreachable(str(found[0])))

    def avoid(self, failed: Attempt) -> None:
        """Makes later calls start at another node, and later attempts use another address."""
        if self._endpoints[self._first] == failed.endpoint:
            self._first = (self._first + 1) % len(self._endpoints)
        if failed.address:
            self.connections.idle(failed.endpoint).avoid(failed.address)

    def in_order(self) -> tuple[Endpoint, ...]:
        """Returns the endpoints in the order in which a call tries them."""
        return self._endpoints[self._first :] + self._endpoints[: self._first]

    def attempt(self, request: Request, endpoint: Endpoint, backoff: float) -> Attempt:
        """Creates an attempt without starting it."""
        return Attempt(self.connections, request, endpoint, backoff, self.avoid)


class _RetryState:
    """Tracks the attempts of one call, and whether any of them may have been applied."""

    def __init__(self, nodes: Nodes, request: Request, limit: float) -> None:
        self._nodes = nodes
        self.request = request
        #: No attempt starts after this time. The deadline would interrupt it, and turn a definite
        #: failure into an unknown outcome.
        self.sends_until = math.inf
        if request.is_write:
            self.sends_until = time.monotonic() + limit - min(LAST_ATTEMPT_SECONDS, limit / 2)
        self._attempts: list[Attempt] = []
        self._endpoints = nodes.in_order()
        self._why = "no node answered"
        self._certificate_error = ""
        self._foreign = 0

    def next(self) -> Attempt:
        """Creates the next attempt. Each new round through the nodes starts with a backoff."""
        rounds, place = divmod(len(self._attempts), len(self._endpoints))
        backoff = 0.0
        if rounds and place == 0:
            backoff = min(BACKOFF_MIN * 2 ** min(rounds, 10), BACKOFF_MAX) * random.uniform(0.5, 1)
        if (
            self._attempts
            and not self._is_ambiguous
            and time.monotonic() + backoff > self.sends_until
        ):
            backoff = BACKOFF_NEVER
        endpoint = self._endpoints[place]
        self._attempts.append(self._nodes.attempt(self.request, endpoint, backoff))
        return self._attempts[-1]

    def evaluate(self, task: asyncio.Task[Reply]) -> Reply | None:
        """Returns the reply of a finished attempt, or `None` to retry. Raises a final error."""
        try:
            return task.result()
        except AttemptError as failed:
            self._why = str(failed)
            self._foreign = self._foreign + 1 if failed.foreign else 0
            if isinstance(failed, CertificateRejectedError):
                self._certificate_error = str(failed)
        except SettingsError as error:
            raise self.failure(str(error)) if self._is_ambiguous else error from None
        except Refused as rejected:
            if self._is_ambiguous and is_inconclusive(rejected):
                raise self.failure(str(rejected)) from rejected
            raise
        if self._is_ambiguous and not self.request.idempotent:
            raise self.failure()
        if self._foreign >= len(self._endpoints) and not self._is_ambiguous:
            raise Unreachable(f"{self._why}; check the endpoints")
        # A new CA reaches the nodes one at a time. If any node received the request, it accepts the
        # certificate, and a retry can succeed.
        is_accepted = any(one.has_response or one.is_ambiguous for one in self._attempts)
        if (
            self._certificate_error
            and len(self._attempts) >= len(self._endpoints)
            and not is_accepted
        ):
            raise certificate_error(self._certificate_error)
        return None

    @property
    def copies(self) -> int:
        """The number of times that the request was sent."""
        return sum(one.is_sent for one in self._attempts)

    @property
    def _is_ambiguous(self) -> bool:
        return self.request.is_write and any(one.is_ambiguous for one in self._attempts)

    def failure(self, why: str = "") -> OarlockError:
        """Returns the error for a call that got no definite response."""
        why = why or self._why
        if self._is_ambiguous:
            return UnknownOutcome(
                f"the answer was lost, and the request may have taken effect ({why}); look at the "
                "lock before you act on either"
            )
        return Unreachable(_unreachable(why))


def _unreachable(why: str) -> str:
    return (
        f"no node could answer in time ({why}); check the endpoints, and whether the nodes run "
        "and have a majority"
    )
