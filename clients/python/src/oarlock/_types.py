"""Result types. Most are typed dictionaries that mirror the JSON of the HTTP API."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, TypedDict


class Holder(TypedDict):
    """A holder of a lock. For a named holder, `metadata["oarlock.as"]` contains its name."""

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
    """The waiters for a lock that this program holds."""

    #: The number of waiting requests.
    waiting: int
    #: The waiter at the head of the queue.
    first: Waiter
    #: The highest build number among the waiters, if any has one.
    newest_build: int | None

    @classmethod
    def of(cls, renewal: dict[str, Any]) -> Wanted | None:
        """Extracts the waiters from a renewal response. Returns `None` if there are none."""
        if "wanted_by" not in renewal:
            return None
        return cls(renewal["waiting"], renewal["wanted_by"], renewal.get("waiting_build"))


class Grant(TypedDict):
    """A lock that a named holder holds."""

    lock: str
    token: int


class Waiting(TypedDict):
    """The position of a named holder in the queue of a lock."""

    lock: str
    position: int


class HolderState(TypedDict):
    """The leases and queue positions of a named holder. The times are `None` without a TTL."""

    ttl_ms: int | None
    remaining_ms: int | None
    #: Includes the holder's freezes, which have the additional key `freeze`.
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


@dataclass(frozen=True)
class Leader:
    """The leader of an election, which is the holder of its lock."""

    owner: str
    #: The fencing token. Each later leader has a greater one.
    token: int
    metadata: dict[str, str]

    @classmethod
    def of(cls, state: dict[str, Any]) -> Leader | None:
        """Extracts the leader from the state of a lock. Returns `None` if the lock is not held."""
        if not state["holders"]:
            return None
        first = state["holders"][0]
        return cls(first["owner"], first["token"], first.get("metadata") or {})


@dataclass(frozen=True)
class Event:
    """An event of a watch. Fields that its kind does not have are `None`."""

    #: `granted`, `queued`, `released`, `expired`, `forced` and so on; see docs/api/endpoints.md.
    #: `gap` means that events were missed, so that the state of the locks must be read again.
    kind: str
    lock: str | None = None
    #: The position in the cluster's history. A later watch can start at `revision + 1`.
    revision: int | None = None
    owner: str | None = None
    #: The fencing token of the grant.
    token: int | None = None
    #: The reason of a force release, a freeze or an override.
    reason: str | None = None
    #: All fields that the node sent.
    data: dict[str, Any] = field(default_factory=dict, repr=False)

    @classmethod
    def of(cls, kind: str, data: dict[str, Any]) -> Event:
        """Converts a server-sent event."""
        known = {it: data.get(it) for it in ("lock", "revision", "owner", "token", "reason")}
        return cls(kind, data=data, **known)


class Member(TypedDict):
    """A node of the cluster."""

    id: int
    api_address: str
    peer_address: str
    voter: bool


class ClusterState(TypedDict):
    """The cluster status as one node reports it. The node serves if `ready` and `leader_id` are
    set.
    """

    cluster_id: str | None
    node_id: int
    leader_id: int | None
    term: int
    members: list[Member]
    ready: bool


@dataclass(frozen=True)
class Place:
    """A position in the queue of a lock."""

    lock: str
    #: 1 for the next in line.
    position: int
    #: Estimated seconds until the lock is free, from recent hold times; `None` while unknown.
    estimate: float | None
    #: A sentence that describes what blocks the request.
    reason: str

    @classmethod
    def of(cls, event: dict[str, Any]) -> Place:
        """Converts a `queued` event."""
        estimate_ms = event.get("estimate_ms")
        return cls(
            lock=str(event.get("lock")),
            position=int(event.get("position") or 0),
            estimate=None if estimate_ms is None else estimate_ms / 1000,
            reason=str((event.get("why") or {}).get("text", "")),
        )
