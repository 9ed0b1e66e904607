"""Detects that the endpoints now belong to another cluster, and ends the use of the old one.

A program must recover if an operator replaces its cluster on purpose. But it must not leave a
cluster that is merely down, while one wrong endpoint responds. A call therefore changes the cluster
only if all of this holds:

- The call has lasted for the client's timeout, and none of its attempts is silent.
- For about that time, the same other cluster has rejected every attempt of every call.
- Every endpoint has rejected the client, at all addresses of a current lookup.

All calls share one streak of rejections, because the calls of a busy client spend most of their
time in its queues. No single call would observe the endpoints for a whole timeout then.

One `Nodes` object serves one cluster. The change ends that object, with its calls, waits, watches
and locks, and the engine creates a new object for later calls. Whatever refers to the old object
thus cannot continue in the new cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

from . import _clock
from ._loop import running_loop
from ._settings import Endpoint, Source

#: An attempt without a response for this many seconds is silent. A renewal is hedged by then.
SILENT_SECONDS = 1.0
#: A streak starts one round trip after its first call. It may therefore be shorter than the timeout
#: by this many seconds, but by at most 25 %.
ROUND_TRIP_SECONDS_MAX = 1.0


class ClusterChangedError(Exception):
    """The endpoints belong to another cluster. The message is the reason to report."""


class RejectionStreak:
    """The consecutive attempts, of any call, that the same other cluster has rejected."""

    def __init__(self) -> None:
        #: The time of the first rejection on the monotonic clock, or `None` after another result.
        self._since: float | None = None
        #: The ID of the other cluster, if it sends one.
        self.cluster_id: str | None = None
        #: Each endpoint that has rejected the client, with the IP address at which it did.
        self._rejecting: set[tuple[Endpoint, str]] = set()

    def reset(self) -> None:
        """Ends the streak, after any result other than a rejection by the same cluster."""
        self._since = None
        self._rejecting.clear()

    def record_rejection(self, endpoint: Endpoint, address: str, cluster_id: str | None) -> None:
        """Records a response of another cluster."""
        if self._since is None or cluster_id != self.cluster_id:
            self.reset()
            self._since, self.cluster_id = _clock.monotonic(), cluster_id
        self._rejecting.add((endpoint, _canonical(address)))

    def is_conclusive(self, source: Source, timeout: float) -> bool:
        """Returns whether the streak has lasted for about `timeout`, and covers all endpoints."""
        now = _clock.monotonic()
        age_min = timeout - min(ROUND_TRIP_SECONDS_MAX, timeout / 4)
        if self._since is None or now - self._since < age_min:
            return False
        return all(self._covers(endpoint, source, now - timeout) for endpoint in source.endpoints)

    def _covers(self, endpoint: Endpoint, source: Source, looked_up_since: float) -> bool:
        rejecting = {address for it, address in self._rejecting if it == endpoint}
        first_hop = source.proxy.address if source.proxy else endpoint
        resolver = running_loop().resolver
        if not resolver.needs_lookup(first_hop):
            return bool(rejecting)

        found = resolver.confirmed_since(first_hop, looked_up_since)
        return bool(found) and all(_canonical(target[0]) in rejecting for *_, target in found)


def _canonical(address: str) -> str:
    """Treats the two addresses of `localhost` as one, since a node often listens on only one."""
    return "127.0.0.1" if address == "::1" else address


class ClusterScope:
    """The tasks that wait for one cluster. A change of the cluster interrupts all of them."""

    def __init__(self) -> None:
        #: The reason of the change, or empty while the cluster is in use. Any thread may read it.
        self.end_reason = ""
        self._tasks: set[asyncio.Task[Any]] = set()

    @contextlib.contextmanager
    def enter(self) -> Iterator[None]:
        """Runs a block, and raises `ClusterChangedError` as soon as the scope has ended."""
        if self.end_reason:
            raise ClusterChangedError(self.end_reason)

        task = asyncio.current_task()
        assert task is not None, "the background loop runs every call in a task"
        self._tasks.add(task)
        try:
            yield
        except asyncio.CancelledError:
            if self.end_reason:
                raise ClusterChangedError(self.end_reason) from None
            raise
        finally:
            self._tasks.discard(task)

    def end(self, reason: str) -> None:
        """Interrupts the running blocks, and prevents new ones."""
        self.end_reason = reason
        for task in self._tasks:
            task.cancel()
