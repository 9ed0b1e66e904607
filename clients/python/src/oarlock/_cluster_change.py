"""Detects that the endpoints now belong to another cluster, and ends the use of the old one.

A program must recover if an operator replaces its cluster on purpose. But it must not leave a
cluster that is merely down, while one wrong endpoint responds. A call therefore changes the cluster
only if all of this holds for the client's whole timeout:

- Every attempt was rejected by the same other cluster, and no attempt is silent.
- Every endpoint has rejected the call, at all addresses of a current lookup.

One `Nodes` object serves one cluster. The change ends that object, with its calls, waits, watches
and locks, and the engine creates a new object for later calls. Whatever refers to the old object
thus cannot continue in the new cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from . import _clock
from ._loop import running_loop
from ._settings import Endpoint, Source

#: An attempt without a response for this many seconds is silent. A renewal is hedged by then.
SILENT_SECONDS = 1.0


class ClusterChangedError(Exception):
    """The endpoints belong to another cluster. The message is the reason to report."""


class RejectionStreak:
    """The consecutive attempts of one call that the same other cluster has rejected."""

    def __init__(self, since: float) -> None:
        #: The start of the streak on the monotonic clock, or `None` after another result.
        self._since: float | None = since
        #: The ID of the other cluster, if it sends one.
        self.cluster_id: str | None = None
        #: The IP addresses at which each endpoint has rejected the call.
        self._addresses: dict[Endpoint, set[str]] = {}

    def start(self, now: float) -> None:
        """Starts the time, unless it is running."""
        if self._since is None:
            self._since = now

    def reset(self) -> None:
        """Ends the streak, after any result other than a rejection by the same cluster."""
        self._since = None
        self._addresses.clear()

    def record_attempt(self) -> None:
        """Records a new attempt. A long delay before it, as for a free slot, is no evidence."""
        if self._since is None or self._addresses:
            return
        if _clock.monotonic() - self._since >= SILENT_SECONDS:
            self.reset()

    def record_rejection(self, endpoint: Endpoint, address: str, cluster_id: str | None) -> None:
        """Records a response of another cluster."""
        if self._addresses and cluster_id != self.cluster_id:
            self.reset()
        self.start(_clock.monotonic())
        self.cluster_id = cluster_id
        self._addresses.setdefault(endpoint, set()).add(address)

    def is_conclusive(self, source: Source, timeout: float) -> bool:
        """Returns whether the streak has lasted for `timeout`, and covers all endpoints."""
        since = self._since
        if since is None or _clock.monotonic() < since + timeout:
            return False
        return all(self._covers(endpoint, source, since) for endpoint in source.endpoints)

    def _covers(self, endpoint: Endpoint, source: Source, since: float) -> bool:
        rejecting = self._addresses.get(endpoint)
        if not rejecting:
            return False

        first_hop = source.proxy.address if source.proxy else endpoint
        resolver = running_loop().resolver
        if not resolver.needs_lookup(first_hop):
            return True

        # One IP version suffices, because `localhost` also resolves to ::1, where no node listens.
        by_family: dict[int, set[str]] = defaultdict(set)
        for family, *_, target in resolver.confirmed_since(first_hop, since):
            by_family[family].add(target[0])
        return any(addresses <= rejecting for addresses in by_family.values())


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
