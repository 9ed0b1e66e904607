"""What the low-level calls return: the JSON of the HTTP API, as typed dictionaries."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypedDict


class Holder(TypedDict):
    """A holder of a lock, as others see it. `metadata["oarlock.as"]` is its name, if it has one."""

    owner: str
    mode: str
    token: int
    since: str
    held_ms: int
    remaining_ms: int | None
    metadata: dict[str, str]


class Waiter(TypedDict):
    """A waiter in the queue of a lock."""

    owner: str
    mode: str
    position: int
    waiting_ms: int
    metadata: dict[str, str]


@dataclass(frozen=True)
class Wanted:
    """Who waits for a lock that this program holds."""

    #: How many requests wait.
    waiting: int
    #: The first of them.
    first: Waiter
    #: The newest build among them, if any has a build.
    newest_build: int | None

    @classmethod
    def of(cls, renewal: dict[str, Any]) -> Wanted | None:
        """Returns what the answer to a renewal tells; `None` if no request waits."""
        if "wanted_by" not in renewal:
            return None
        return cls(renewal["waiting"], renewal["wanted_by"], renewal.get("waiting_build"))


class Grant(TypedDict):
    """A lock that a named holder holds."""

    lock: str
    token: int


class Waiting(TypedDict):
    """The place of a named holder in a queue."""

    lock: str
    position: int


class HolderState(TypedDict):
    """What a named holder has. The times are `None` if it has no TTL."""

    ttl_ms: int | None
    remaining_ms: int | None
    #: A freeze of the holder has the key `freeze`, too.
    leases: list[Grant]
    waiting: list[Waiting]


class LockState(TypedDict):
    """The state of a lock."""

    lock: str
    held: bool
    holders: list[Holder]
    holder_count: int
    waiters: list[Waiter]
    queue_length: int
    last_token: int | None
    token_ceiling: int


class Member(TypedDict):
    """A node of the cluster."""

    id: int
    api_address: str
    peer_address: str
    voter: bool


class ClusterState(TypedDict):
    """What a node knows of its cluster. `ready` and a `leader_id` mean that it serves."""

    cluster_id: str | None
    node_id: int
    leader_id: int | None
    term: int
    members: list[Member]
    ready: bool


@dataclass(frozen=True)
class Place:
    """A place in the queue of a lock."""

    lock: str
    #: 1 for the next in line.
    position: int
    #: Estimated seconds until the lock is free, from recent hold times; `None` while unknown.
    estimate: float | None
    #: What stands in the way, as a sentence.
    reason: str

    @classmethod
    def of(cls, event: dict[str, Any]) -> Place:
        """Returns the place that an event of the cluster tells."""
        estimate_ms = event.get("estimate_ms")
        return cls(
            lock=str(event.get("lock")),
            position=int(event.get("position") or 0),
            estimate=None if estimate_ms is None else estimate_ms / 1000,
            reason=str((event.get("why") or {}).get("text", "")),
        )
