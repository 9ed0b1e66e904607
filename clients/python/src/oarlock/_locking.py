"""Taking and giving back locks.

    ask without waiting --- held, and `wait` is given ---> stand in the queue
                                                           (place lost: again, while time is left)

A caller that gives up leaves the queue by the lease id that comes with each place: a closed
connection alone would keep the place for a while.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterable
from dataclasses import replace
from typing import Any, Callable

from ._errors import LockHeld, LockLost, NotHeld, OarlockError, Refused, UnknownOutcome, WaitTimeout
from ._holding import Holding, leases_of
from ._log import warn
from ._nodes import Nodes
from ._requests import WAIT_ONCE_MOST, Request, Wish, holder_state

#: For how long a cancelled call waits until nothing of it is left behind.
CLEANUP_SECONDS_MAX = 3.0
#: How long a lost lock may take to be given back. It may live, though its holder must not trust it.
LOST_RELEASE_SECONDS_MAX = 1.0

#: Answers to a repeated request that say that its first place, or its grant, is gone.
_PLACE_LOST = ("lease-gone", "lease-unknown")

Hear = Callable[[dict[str, Any]], None]


async def acquire(nodes: Nodes, wish: Wish, timeout: float, hear: Hear) -> Holding:
    """Takes the locks, or waits for them as long as the wish says."""
    began, waits = time.monotonic(), False
    if wish.who.is_inherited and not wish.who.held and not await _can_join(nodes, wish, timeout):
        wish = replace(wish, who=replace(wish.who, holder=None))
    while True:
        left = began + wish.wait - time.monotonic()
        wait = min(max(left, 0.001), WAIT_ONCE_MOST) if waits else 0
        try:
            return await _ask(nodes, wish, timeout, wait, hear)
        except LockHeld:
            if not wish.wait or (waits and left <= WAIT_ONCE_MOST):
                raise
            waits = True
        except Refused as refused:
            if not may_ask_anew(refused):
                raise
            if left + (0 if waits else timeout) <= 0:
                message = f"{wish.names}: the place in the queue was lost; try again"
                raise WaitTimeout(message, refused.problem) from refused
            warn("%s: the place in the queue was lost; asking anew", wish.names)


async def _can_join(nodes: Nodes, wish: Wish, timeout: float) -> bool:
    """Whether the holder has one of the locks, or waits for it.

    Only then an inherited name counts: threads that used it for other locks would share them.
    """
    try:
        state = (await nodes.ask(holder_state(str(wish.who.holder)), timeout)).data
    except NotHeld:
        return False
    locks = {it["lock"] for it in state["leases"] + state["waiting"] if "freeze" not in it}
    return any(claim.name in locks for claim in wish.claims)


def may_ask_anew(refused: Refused) -> bool:
    """Whether a request lost its place in the queue, and the program did not give it up."""
    return refused.type in _PLACE_LOST and refused.problem.get("how") != "released"


async def _ask(nodes: Nodes, wish: Wish, timeout: float, wait: float, hear: Hear) -> Holding:
    """Asks for the locks, and stands in their queues for up to `wait` seconds."""
    request = wish.request(wait)
    #: The lease ids of this request by the names of the locks, as far as a node told them.
    places: dict[str, str | None] = {}
    #: Set when there is something to take back, or nothing any more.
    settled = asyncio.Event()

    def place(event: dict[str, Any]) -> None:
        places[str(event["lock"])] = event.get("lease_id")
        if len(places) == len(wish.claims):
            settled.set()
        hear(event)

    async def take() -> Holding:
        if wait:
            answer = await nodes.follow(request, wait + timeout, place)
        else:
            answer = await nodes.acquire(request, timeout)
        holding = Holding(nodes, leases_of(answer), wish.ttl, wish.max_hold)
        try:
            await holding.confirm()
        except BaseException:
            await _clean_up(_give_back(nodes, holding.lease_ids, timeout))
            raise
        return holding

    async def undo() -> None:
        # A wait without a stream does not tell its place.
        await asyncio.wait({asyncio.ensure_future(settled.wait())}, timeout=timeout)
        if taking.done():
            await _give_back(nodes, taking.result().lease_ids, timeout)
        else:
            taking.cancel()
            await _give_back(nodes, filter(None, places.values()), timeout)

    taking = asyncio.ensure_future(take())
    taking.add_done_callback(lambda _: settled.set())
    try:
        holding = await asyncio.shield(taking)
    except asyncio.CancelledError:
        await _clean_up(undo())
        raise
    except UnknownOutcome:
        # The request may still stand in the queues.
        await _clean_up(_give_back(nodes, filter(None, places.values()), timeout))
        raise
    holding.keep()
    return holding


async def release(holding: Holding, timeout: float) -> None:
    """Gives the locks back, or says that they were lost before.

    Without an answer they stay closed until their TTL ends: that is logged, and no error, because
    the work under the locks is done.
    """
    left = holding.remaining()
    if not holding.release():
        await _clean_up(_give_back(holding.nodes, holding.lease_ids, LOST_RELEASE_SECONDS_MAX))
        raise lost(holding)
    try:
        limit = min(timeout, max(left, LOST_RELEASE_SECONDS_MAX))
        await _give_back(holding.nodes, holding.lease_ids, limit)
    except Refused as refused:
        if refused.type not in _PLACE_LOST:
            warn("%s: not released, and held until the TTL ends: %s", holding.names, refused)
            return
        holding.reason = str(refused)
        raise lost(holding) from refused
    except OarlockError as error:
        warn("%s: held until the TTL ends: %s", holding.names, error)


def lost(holding: Holding) -> LockLost:
    """Returns the error for locks that were lost."""
    if holding.is_inherited:
        return LockLost(
            f"{holding.names} belongs to the parent of this process, and a forked child holds no "
            "lock of its parent: take one here, or let the parent stop this process at a loss"
        )
    return LockLost(
        f"{holding.names} was lost while in use: {holding.reason}; another client may hold it, so "
        "check what this one wrote meanwhile"
    )


async def _give_back(nodes: Nodes, lease_ids: Iterable[str], limit: float) -> None:
    """Releases leases that are held, and leaves the queues of those that wait."""
    requests = [Request("DELETE", f"/v1/leases/{it}", "released") for it in lease_ids]
    answers = await asyncio.gather(
        *(nodes.ask(request, limit) for request in requests), return_exceptions=True
    )
    for answer in answers:
        if isinstance(answer, BaseException):
            raise answer


async def _clean_up(work: Coroutine[Any, Any, object]) -> None:
    """Waits a moment for work that leaves nothing behind. It goes on if it takes longer."""
    await asyncio.wait({_in_background(work)}, timeout=CLEANUP_SECONDS_MAX)


def _in_background(work: Coroutine[Any, Any, object]) -> asyncio.Future[None]:

    async def run() -> None:
        try:
            await work
        except Refused:
            # What it should end had ended before.
            pass
        except OarlockError as error:
            warn("a lock may stay closed until its TTL ends: %s", error)

    task = asyncio.ensure_future(run())
    # The loop alone would forget it.
    _cleaning.add(task)
    task.add_done_callback(_cleaning.discard)
    return task


_cleaning: set[asyncio.Future[None]] = set()
