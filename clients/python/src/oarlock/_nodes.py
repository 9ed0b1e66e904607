"""The nodes of a cluster: finds one that answers, and repeats what was lost.

A request goes to one node. If that node is silent for a while, the next one is asked as well, and
the first answer counts: a hung node delays a call by that while only, and a slow cluster still
answers.
This is safe because every request that changes something is repeatable, or is sent once.

    answered   return it, or raise what the cluster refused
    missed     certainly not done: ask the next node
    doubt      perhaps done: ask the next node; without an answer the outcome is unknown

A certificate that no node accepts ends the call: it would be refused again.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Sequence
from typing import Any, Callable

from ._attempt import MANY, Answer, Attempt
from ._connections import Connections, Failed, Late, Uncertified, within
from ._errors import (
    LockHeld,
    OarlockError,
    Refused,
    SettingsError,
    UnknownOutcome,
    Unreachable,
    uncertified,
)
from ._http import CALLS_MAX
from ._keeper import Keeper
from ._requests import Request
from ._settings import Endpoint, Settings

#: After so many seconds without an answer the next node is asked, too.
PATIENCE = 3.0
#: The time grows so much with each silent node, to spare a cluster that is merely slow.
PATIENCE_GROWTH = 1.5
#: Proxies and nodes of earlier releases know no connections for many calls. They are asked again
#: after so many seconds.
MANY_PAUSE = 60.0
#: Shortest wait that a request can ask for, in seconds.
SHORTEST_WAIT = 0.001
#: First and longest pause after all nodes failed; half of it is random.
PAUSE_LEAST, PAUSE_MOST = 0.05, 1.0
#: A further try of a change needs so many seconds before the deadline, or half of a shorter call.
LAST_TRY = 0.2
#: The pause of a try that is too late. The call ends first.
PAUSE_BEYOND = 3600.0


def is_of_one_copy(refused: Refused) -> bool:
    """Whether a refusal says nothing of other copies of the request: room is judged for each."""
    return refused.problem.get("status") == 429 or refused.problem.get("outcome") == "unknown"


def _retrieve(task: asyncio.Future[Any]) -> None:
    """Marks the error of a task as seen, so that asyncio does not report it."""
    if not task.cancelled():
        task.exception()


class Nodes:
    """The nodes that the settings name, and the connections to them. Belongs to one event loop."""

    def __init__(self, settings: Settings) -> None:
        self._endpoints = settings.endpoints
        self.connections = Connections(settings)
        #: Index of the node that is asked first: the last one that gave no reason for doubt.
        self._first = 0
        self.keeper = Keeper(self.ask_many)
        #: When connections for many calls are tried again.
        self._many_from = 0.0
        self._room = asyncio.Semaphore(CALLS_MAX)
        self._room_of_renewals = asyncio.Semaphore(CALLS_MAX)

    async def ask(self, request: Request, limit: float) -> Answer:
        """Returns the answer to a request, within so many seconds."""
        return await self._search(_Search(self, request, limit), limit)

    async def renew(self, request: Request, limit: float, patience: float) -> Answer:
        """Returns the answer to a renewal. Other calls do not hold it up."""
        # Even the latest try may save the lock.
        search = _Search(self, request, math.inf)
        return await self._search(search, limit, self._room_of_renewals, patience)

    async def ask_many(
        self, requests: Sequence[Request], patience: float, hear: Callable[[int, Answer], object]
    ) -> None:
        """Sends requests over one connection, and passes the number and answer of each on.

        Leaves out those that are refused, and those that no node answers: they may do better alone.
        """
        if time.monotonic() < self._many_from:
            return
        answered = strange = 0

        def note(answer: Answer | None) -> None:
            nonlocal answered
            answered += 1
            if answer is not None:
                hear(answered - 1, answer)

        for endpoint in self.in_order():
            attempt = self.attempt(MANY, endpoint, 0)
            try:
                await attempt.run_many(requests[answered:], patience, note)
                return
            except Failed as failed:
                strange += failed.foreign
        if strange == len(self._endpoints):
            self._many_from = time.monotonic() + MANY_PAUSE

    async def acquire(self, request: Request, limit: float) -> Answer:
        """Returns the answer to a request for locks that does not wait for them.

        The cluster forgets a request that it refused at once. A copy of it, which a silent node
        still has, could take the locks later. So the refusal is made final by a repeat that waits
        for a moment: the cluster remembers that one, and answers all copies alike.
        """
        search = _Search(self, request, limit)
        try:
            return await self._search(search, limit)
        except LockHeld as refused:
            if search.copies < 2:
                raise
            try:
                return await self.ask(request.with_wait(SHORTEST_WAIT), limit)
            except OarlockError as error:
                if isinstance(error, Refused) and not is_of_one_copy(error):
                    raise refused from None
                raise UnknownOutcome(
                    f"the lock was held, and a silent node may still take it: {error}"
                ) from error

    async def _search(
        self,
        search: _Search,
        limit: float,
        room: asyncio.Semaphore | None = None,
        patience: float | None = None,
    ) -> Answer:
        room, ends = room or self._room, time.monotonic() + limit
        try:
            # Nodes are no slower for a call that waits here: the patience with them begins later.
            await within(limit, room.acquire(), lambda _: room.release())
        except Late:
            raise search.failure("too many calls of this program are under way") from None
        try:
            return await self._ask(search, ends, patience or PATIENCE)
        finally:
            room.release()

    async def _ask(self, search: _Search, ends: float, patience: float) -> Answer:
        request = search.request
        waiting: set[asyncio.Task[Answer]] = set()
        try:
            while (left := ends - time.monotonic()) > 0:
                attempt = search.next()
                newest = asyncio.ensure_future(attempt.run(left))
                newest.add_done_callback(_retrieve)
                waiting.add(newest)
                moves_on = time.monotonic() + attempt.pause + patience
                if not request.repeatable:
                    moves_on = ends
                while newest in waiting:
                    left = min(moves_on, ends) - time.monotonic()
                    done, waiting = await asyncio.wait(
                        waiting, timeout=max(left, 0), return_when=asyncio.FIRST_COMPLETED
                    )
                    if not done:
                        self.avoid(attempt)
                        patience *= PATIENCE_GROWTH
                        break
                    for task in done:
                        if answer := search.judge(task):
                            return answer
        finally:
            for task in waiting:
                task.cancel()
        raise search.failure()

    async def follow(
        self, request: Request, limit: float, hear: Callable[[dict[str, Any]], None]
    ) -> Answer:
        """Waits for the answer over a stream of events, and moves on from nodes that go silent.

        Passes each place in a queue to `hear`.
        """
        ends, search = time.monotonic() + limit, _Search(self, request, limit)
        while (left := ends - time.monotonic()) > 0:
            attempt = search.next()
            work = asyncio.ensure_future(attempt.listen(hear, search.sends_until))
            work.add_done_callback(_retrieve)
            try:
                await asyncio.wait({work}, timeout=left)
            finally:
                work.cancel()
            if work.done() and (answer := search.judge(work)):
                return answer
        raise search.failure()

    async def each(self, request: Request, limit: float) -> list[Answer]:
        """Asks all nodes once, side by side, and returns what those that answer say."""
        tries = [self.attempt(request, endpoint, 0) for endpoint in self._endpoints]
        found = await asyncio.gather(*(one.run(limit) for one in tries), return_exceptions=True)
        for answer in found:
            if isinstance(answer, BaseException) and not isinstance(answer, Failed):
                raise answer
        if answers := [answer for answer in found if isinstance(answer, Answer)]:
            return answers
        raise Unreachable(_unreachable(str(found[0])))

    def avoid(self, failed: Attempt) -> None:
        """Lets later calls begin with another node, and later tries with another address."""
        if self._endpoints[self._first] == failed.endpoint:
            self._first = (self._first + 1) % len(self._endpoints)
        if failed.address:
            self.connections.idle(failed.endpoint).avoid(failed.address)

    def in_order(self) -> tuple[Endpoint, ...]:
        """Returns the nodes in the order in which a call tries them."""
        return self._endpoints[self._first :] + self._endpoints[: self._first]

    def attempt(self, request: Request, endpoint: Endpoint, pause: float) -> Attempt:
        """Returns a try that has not begun."""
        return Attempt(self.connections, request, endpoint, pause, self.avoid)


class _Search:
    """One call on its way through the nodes, and what is known of its outcome."""

    def __init__(self, nodes: Nodes, request: Request, limit: float) -> None:
        self._nodes = nodes
        self.request = request
        #: A later try would be cut off, and turn a certain refusal into an unknown outcome.
        self.sends_until = math.inf
        if request.changes:
            self.sends_until = time.monotonic() + limit - min(LAST_TRY, limit / 2)
        self._tries: list[Attempt] = []
        self._endpoints = nodes.in_order()
        self._why = "no node answered"
        self._uncertified = ""
        self._foreign = 0

    def next(self) -> Attempt:
        """Returns the next try. After each round of all nodes it begins with a pause."""
        rounds, place = divmod(len(self._tries), len(self._endpoints))
        pause = 0.0
        if rounds and place == 0:
            pause = min(PAUSE_LEAST * 2 ** min(rounds, 10), PAUSE_MOST) * random.uniform(0.5, 1)
        if self._tries and not self._in_doubt and time.monotonic() + pause > self.sends_until:
            pause = PAUSE_BEYOND
        endpoint = self._endpoints[place]
        self._tries.append(self._nodes.attempt(self.request, endpoint, pause))
        return self._tries[-1]

    def judge(self, task: asyncio.Task[Answer]) -> Answer | None:
        """Returns the answer that a try brought, or `None` if another try may do better."""
        try:
            return task.result()
        except Failed as failed:
            self._why = str(failed)
            self._foreign = self._foreign + 1 if failed.foreign else 0
            if isinstance(failed, Uncertified):
                self._uncertified = str(failed)
        except SettingsError as error:
            raise self.failure(str(error)) if self._in_doubt else error from None
        except Refused as refused:
            if self._in_doubt and is_of_one_copy(refused):
                raise self.failure(str(refused)) from refused
            raise
        if self._in_doubt and not self.request.repeatable:
            raise self.failure()
        if self._foreign >= len(self._endpoints) and not self._in_doubt:
            raise Unreachable(f"{self._why}; check the endpoints")
        # Nodes learn of authorities one after the other: one that took the request accepts it.
        is_accepted = any(one.is_heard or one.in_doubt for one in self._tries)
        if self._uncertified and len(self._tries) >= len(self._endpoints) and not is_accepted:
            raise uncertified(self._uncertified)
        return None

    @property
    def copies(self) -> int:
        """How often the request was sent."""
        return sum(one.is_sent for one in self._tries)

    @property
    def _in_doubt(self) -> bool:
        return self.request.changes and any(one.in_doubt for one in self._tries)

    def failure(self, why: str = "") -> OarlockError:
        """Returns the error for a call that no node answered."""
        why = why or self._why
        if self._in_doubt:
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
