"""The steps of an acquire, for locks, multi-locks, elections, scheduled jobs and named holders.

    acquire_loop             acquires again after a late grant or a lost queue position
      send_acquire           tries without a wait, so that a free lock needs no event stream
        wait_locally         polls while the process has no wait connection to spare
        wait_in_cluster      waits in the queue, and fails over when its event stream breaks
        confirm_rejection    makes a rejection final while another copy is unresolved
    cancel_acquire           undoes the request of a caller that has given up

A late grant is one that is lost before the program receives it, after slow responses or because the
caller's thread was busy. It counts as a failed attempt. The start of a scheduled job cannot be
undone or repeated, so its late grant is an error.

Everything here runs on the background event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from . import _clock
from ._attempt import PlainWait, Reply
from ._call import Call
from ._errors import (
    LEASE_ENDED,
    LateGrantError,
    OarlockError,
    Refused,
    UnknownOutcome,
    Unreachable,
    WaitTimeout,
    can_be_overturned,
    is_decision,
    is_worth_waiting,
    late_grant,
    may_be_own_grant,
    rejection,
)
from ._hedge import BACKOFF_MAX, BACKOFF_MIN, RetryState
from ._log import warn
from ._nodes import Nodes
from ._release import clean_up, release_leases
from ._requests import (
    CONFIRMATION_WAIT,
    REQUEST_WAIT_MAX,
    REQUEST_WAIT_MIN,
    AcquireSpec,
    Request,
    new_request_id,
)
from ._waits import LocalWaiter

T = TypeVar("T")

QueueListener = Callable[[dict[str, Any]], None]

#: A timer may fire early by the resolution of the clock, which is at most this many seconds.
CLOCK_RESOLUTION = 0.02


class Acquire:
    """The state that the steps of one acquire share."""

    def __init__(
        self, nodes: Nodes, spec: AcquireSpec, timeout: float, listener: QueueListener
    ) -> None:
        self.nodes = nodes
        self.spec = spec
        self.call = Call(timeout, spec.wait)
        #: Whether the next request waits from the start. The jobs of a pipeline expect to queue,
        #: and a request that has lost its position must outlast an outage like any other waiter.
        self.expects_to_wait = bool(spec.wait) and spec.identity.is_persistent
        #: The lease IDs from the `queued` events of the current request, by lock name.
        self.places: dict[str, str] = {}
        #: If present, it is resolved when `places` is complete.
        self.queued: asyncio.Future[None] | None = None
        #: Whether `confirm_rejection` has sent the current request with its minimal wait.
        self.has_sent_confirmation = False
        self._listener = listener
        self._request_id = ""

    def request(self, wait: float) -> Request:
        """Builds the next request. It has a new request ID, unless the last one is unresolved.

        A waiter outlasts an outage. If its lock was granted but the response was lost, the
        next request finds that grant by its ID. With a new ID, it would wait behind its own lease.
        """
        if not self.call.may_be_applied:
            self._request_id = new_request_id()
        return self.spec.request(wait, self._request_id)

    def resolve(self) -> None:
        """Records that nothing of the current request is left to retry or to undo."""
        self.call.record_final_response()
        self.places.clear()
        self.has_sent_confirmation = False

    @property
    def is_queued(self) -> bool:
        """Whether the lease IDs of all requested locks are known."""
        return len(self.places) == len(self.spec.claims)

    def on_queued(self, event: dict[str, Any]) -> None:
        """Handles a `queued` event."""
        self.places[str(event["lock"])] = event["lease_id"]
        if self.is_queued and self.queued is not None and not self.queued.done():
            self.queued.set_result(None)
        self._listener(event)


async def acquire_loop(
    acquire: Acquire, accept: Callable[[Reply], Awaitable[T]], late: LateGrantError | None = None
) -> T:
    """Acquires until `accept` returns a grant that is still held, or until the deadline.

    `accept` raises `LateGrantError` for any other grant. `late` is the error for a late grant that
    the caller has already received.
    """
    spec, call, backoff = acquire.spec, acquire.call, BACKOFF_MIN
    while True:
        if late is not None:
            if call.left <= backoff:
                raise acquire.nodes.cluster.explain_error(late)
            await call.sleep(backoff)
            backoff = min(2 * backoff, BACKOFF_MAX)
        try:
            reply = await send_acquire(acquire)
            acquire.resolve()
            return await accept(reply)
        except LateGrantError as error:
            late = late or error
        except (Unreachable, UnknownOutcome) as failed:
            if late is None:
                raise
            late.__cause__ = failed
        except Refused as rejected:
            if late is not None and may_be_own_grant(rejected):
                raise late from rejected
            if rejected.type not in LEASE_ENDED:
                raise
            how = rejected.problem.get("how")
            if spec.tick is not None:
                raise late_grant(spec.names, how, is_tick=True) from rejected
            if how == "released":
                # The program, or another job of its named holder, has ended the request.
                raise
            if call.wait_left:
                warn(
                    "the request for lock %s lost its queue position; sending it again", spec.names
                )
            elif how == "expired" or not spec.wait:
                late = late or late_grant(spec.names, how)
            else:
                raise WaitTimeout(
                    f"timed out waiting for lock {spec.names}: the cluster dropped the request; "
                    "retry",
                    rejected.problem,
                ) from rejected


async def send_acquire(acquire: Acquire) -> Reply:
    """Returns a grant or raises a final rejection, after waiting for as long as the call may."""
    nodes, spec, call = acquire.nodes, acquire.spec, acquire.call
    first_error: OarlockError | None = None
    if not acquire.expects_to_wait:
        times_out_at = call.request_ends() - CLOCK_RESOLUTION
        try:
            return await _send_without_wait(acquire)
        except Refused as rejected:
            if not spec.wait or not is_worth_waiting(rejected):
                raise
            # The traceback would keep the frames of the request alive for the whole wait.
            first_error = rejected.with_traceback(None)
        except (Unreachable, UnknownOutcome) as failed:
            # A wait outlasts an outage. A request fails before its timeout only if retries cannot
            # help, as with an endpoint that is not a node, and a wait would only hide that error.
            if not call.wait_left or _clock.monotonic() < times_out_at:
                raise
            first_error = failed.with_traceback(None)
            nodes.warn_of_retry(spec.names, "timeout", failed)

    acquire.expects_to_wait = True
    with nodes.waits.join((nodes, spec.key)) as waiter:
        if not waiter.has_connection and (
            reply := await wait_locally(acquire, waiter, first_error)
        ):
            return reply
        return await wait_in_cluster(acquire)


async def _send_without_wait(acquire: Acquire) -> Reply:
    request, call = acquire.request(0), acquire.call
    try:
        return await acquire.nodes.send(request, call, call.wait_left)
    except Refused as rejected:
        return await confirm_rejection(acquire, request, rejected)


async def wait_locally(
    acquire: Acquire, waiter: LocalWaiter, error: OarlockError | None
) -> Reply | None:
    """Polls whenever it is the waiter's turn. Returns `None` once it has a wait connection.

    `error` is that of an earlier request without a wait, if there was one.
    """
    call, waits, deadline = acquire.call, acquire.nodes.waits, None
    if call.wait_ends < math.inf:
        deadline = asyncio.get_running_loop().call_at(call.wait_ends, waiter.woken.set)
    should_poll = error is None
    try:
        while not waiter.has_connection:
            if should_poll:
                should_poll = False
                try:
                    with waits.polling(waiter):
                        return await _send_without_wait(acquire)
                except Refused as rejected:
                    if not is_worth_waiting(rejected):
                        raise
                    error = rejected
                except (Unreachable, UnknownOutcome) as failed:
                    # Like a wait in the cluster's queue, this one outlasts an outage.
                    error = failed
                    acquire.nodes.warn_of_retry(acquire.spec.names, "timeout", failed)
                continue
            call.check_cancelled()
            if call.wait_left <= CLOCK_RESOLUTION:
                raise call.final_error(_local_timeout(error))
            await waiter.woken.wait()
            waiter.woken.clear()
            should_poll = call.wait_left > CLOCK_RESOLUTION
        return None
    finally:
        if deadline is not None:
            deadline.cancel()


def _local_timeout(error: OarlockError | None) -> OarlockError:
    """Returns the error for a wait that ended in this process, given its most recent failure."""
    if error is not None and not isinstance(error, Refused):
        return error
    problem = {} if error is None else error.problem
    return rejection({**problem, "type": "wait-timeout"})


async def wait_in_cluster(acquire: Acquire) -> Reply:
    """Waits in the cluster's queue for the rest of the call's wait."""
    wait = min(max(acquire.call.wait_left, REQUEST_WAIT_MIN), REQUEST_WAIT_MAX)
    request = acquire.request(wait)
    try:
        return await _follow_stream(acquire, request)
    except Refused as rejected:
        is_timeout = isinstance(rejected, WaitTimeout)
        if is_timeout and acquire.has_sent_confirmation and acquire.call.wait_left:
            # This is the recorded outcome of a confirmation whose response was lost in an outage.
            acquire.resolve()
            return await wait_in_cluster(acquire)
        return await confirm_rejection(acquire, request, rejected)
    except UnknownOutcome:
        # The request may still be queued. The entry of a named holder may serve other jobs too.
        if acquire.places and not acquire.spec.identity.is_persistent:
            await clean_up(_leave_queues(acquire))
        raise


async def _follow_stream(acquire: Acquire, request: Request) -> Reply:
    """Sends a request as an event stream, and continues at the next node when the stream fails."""
    nodes, call = acquire.nodes, acquire.call
    state = RetryState(nodes, request, call, call.request_ends(request.wait))
    state.wait_ends = _clock.monotonic() + request.wait
    await nodes.prepare(call, state.ends)
    has_failed = False
    with contextlib.closing(PlainWait()) as plain_wait:
        while (left := state.left) > 0:
            attempt, earlier_error = state.next(), state.last_error
            listening = attempt.listen(acquire.on_queued, state.sends_until, plain_wait)
            work = state.start(attempt, listening)
            try:
                await asyncio.wait({work}, timeout=left)
            finally:
                work.cancel()
            if work.done() and (reply := await state.evaluate(work)):
                return reply
            # A wait may have no deadline, so its errors are logged. It may never raise one.
            nodes.cluster.warn_once()
            if (error := state.last_error) is not None and error is not earlier_error:
                # One failure is an ordinary failover, and so is the end of a stream that worked.
                is_repeated = has_failed and not attempt.has_stream
                if is_repeated:
                    nodes.warn_of_retry(acquire.spec.names, (attempt.endpoint, error.cause), error)
                has_failed = True
        raise state.failure()


async def confirm_rejection(acquire: Acquire, request: Request, rejected: Refused) -> Reply:
    """Raises the rejection of an acquire once it is final for all copies, or returns a grant.

    The cluster does not record an immediate rejection for deduplication. If the request was hedged,
    a delayed copy at an unresponsive node could therefore acquire the locks after this call has
    reported a failure. The request is then sent once more with a wait of 1 ms. The cluster records
    that outcome, and rejects all later copies.
    """
    nodes, call = acquire.nodes, acquire.call
    if call.may_be_applied and can_be_overturned(rejected):
        acquire.has_sent_confirmation = True
        try:
            return await nodes.send(request.with_wait(CONFIRMATION_WAIT), call, call.wait_left)
        except OarlockError as error:
            if not isinstance(error, Refused) or not is_decision(error):
                unknown = call.final_error(error)
                message = (
                    f"the acquire was rejected with `{rejected.type}`, but a node that did not "
                    f"respond may still grant this request; such a grant expires after its TTL; "
                    f"{unknown}"
                )
                unknown.args = (message, *unknown.args[1:])
                raise unknown from rejected
    acquire.resolve()
    raise rejected


async def cancel_acquire(acquire: Acquire, task: asyncio.Task[Any]) -> None:
    """Stops the task of an acquire, and leaves the queues. The caller must release a grant.

    After a disconnect, the cluster retains a waiter for a grace period, and a grant for its TTL. A
    request that may have been applied therefore continues until its lease IDs are known. A release
    would record a scheduled job as successful, so its grant is left to expire instead.
    """
    call = acquire.call
    call.is_cancelled = True
    if call.may_be_applied and not acquire.is_queued and acquire.spec.tick is None:
        # A plain request, the fallback for a rejected stream, gets no `queued` events.
        acquire.queued = asyncio.get_running_loop().create_future()
        awaited: list[asyncio.Future[Any]] = [task, acquire.queued]
        await asyncio.wait(awaited, timeout=call.timeout, return_when=asyncio.FIRST_COMPLETED)
    task.cancel()
    await asyncio.wait({task})
    await _leave_queues(acquire)


def _leave_queues(acquire: Acquire) -> Awaitable[None]:
    """Gives up the queue entries of the current request. The result releases their leases."""
    lease_ids = list(acquire.places.values())
    acquire.resolve()
    # The jobs of a named holder can share a queue entry, so a late release could end a later wait.
    may_retry = acquire.spec.identity.holder is None
    return release_leases(acquire.nodes, lease_ids, acquire.call.timeout, may_retry=may_retry)
