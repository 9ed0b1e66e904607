"""What is asked of a cluster, as values. Arguments are checked here, before anything is sent."""

from __future__ import annotations

import json
import math
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from urllib.parse import quote, urlencode

from ._durations import Duration, milliseconds, seconds
from ._terms import MAX_HOLD_MOST, Terms
from ._who import Who

TTL_LEAST, TTL_MOST = 0.1, 86_400.0
HOLDER_TTL_MOST = 366 * 86_400.0
#: A shorter TTL counts as this one: renewals need time, and a busy machine answers after 50 ms.
TTL_KEPT_LEAST = 0.5
#: Longest wait of one request. A longer one is asked for again.
WAIT_ONCE_MOST = 3_600.0
LOCK_DELAY_MOST = 3_600.0
LOCKS_MOST = 64

#: How long the cluster keeps the place of a waiter that it does not hear: longer than a silent node
#: stays unnoticed (`_nodes.SILENCE`), and than it takes to reach another.
GRACE_MS = 20_000


@dataclass(frozen=True)
class Request:
    """One call of the HTTP API."""

    method: str
    path: str
    #: The field by which an answer is known to come from oarlock.
    expects: str
    body: Mapping[str, Any] | None = None
    #: Whether a second time has no second effect.
    repeatable: bool = True

    @property
    def changes(self) -> bool:
        """Whether it leaves something behind when it is done."""
        return self.method != "GET"

    def with_wait(self, wait: float) -> Request:
        """Returns a repeat of a request for locks that waits for them."""
        return replace(self, body={**(self.body or {}), "wait_ms": milliseconds(wait)})

    def encoded(self) -> bytes:
        """Returns the body as it is sent."""
        return b"" if self.body is None else json.dumps(self.body).encode()


@dataclass(frozen=True)
class Claim:
    """One of several locks that are taken together."""

    name: str
    shared: bool = False
    permits: int | None = None
    limit: int | None = None
    lock_delay: Duration | None = None

    def __post_init__(self) -> None:
        check_name(self.name)
        if not isinstance(self.shared, bool):
            raise TypeError(f"shared is True or False, not {self.shared!r}")
        for what, count in (("permits", self.permits), ("limit", self.limit)):
            if count is not None and (isinstance(count, bool) or not isinstance(count, int)):
                raise TypeError(f"{what} is a whole number, not {count!r}")
            if count is not None and count < 1:
                raise ValueError(f"{what} is at least 1, not {count}")
        if self.shared and self.limit is not None:
            raise ValueError("a lock is taken shared or by permits, not both")
        if self.permits is not None and self.limit is None:
            raise ValueError("permits needs limit: how many permits there are")
        if self.permits is not None and self.limit is not None and self.permits > self.limit:
            raise ValueError(f"{self.permits} permits of {self.limit} can never be had")
        if self.lock_delay is not None:
            seconds(self.lock_delay, "lock_delay", 0, LOCK_DELAY_MOST)

    def fields(self) -> dict[str, Any]:
        """Returns the fields that the API has for this."""
        found: dict[str, Any] = {"mode": "shared" if self.shared else "exclusive"}
        if self.limit is not None:
            found = {"mode": "permits", "permits": self.permits or 1, "limit": self.limit}
        if self.lock_delay is not None:
            delay = seconds(self.lock_delay, "lock_delay", 0, LOCK_DELAY_MOST)
            found["lock_delay_ms"] = milliseconds(delay)
        return found


@dataclass(frozen=True)
class Wish:
    """Locks that a client wants, and on which terms."""

    claims: tuple[Claim, ...]
    #: Whether they were asked for as several, even if there is one.
    together: bool
    ttl: float
    wait: float
    who: Who
    metadata: Mapping[str, str] = field(default_factory=dict)
    terms: Terms | None = None

    @property
    def names(self) -> str:
        """The names of the locks, for messages."""
        return ", ".join(f"`{claim.name}`" for claim in self.claims)

    @property
    def max_hold(self) -> float | None:
        """After how many seconds the locks end, however often they are renewed."""
        if self.terms is None or self.terms.max_hold is None:
            return None
        return seconds(self.terms.max_hold, "max_hold", 0, MAX_HOLD_MOST)

    def request(self, wait: float = 0.0) -> Request:
        """Returns a new request for the locks, whose repeats have one effect."""
        body = self.who.fields(self.metadata)
        body.update(request_id=str(uuid.uuid4()), ttl_ms=ttl_field(self.ttl))
        if self.terms is not None:
            body.update(self.terms.fields())
        if wait:
            body.update(wait_ms=max(milliseconds(wait), 1), grace_ms=GRACE_MS)
        if self.together:
            body["locks"] = [{"name": claim.name, **claim.fields()} for claim in self.claims]
            return Request("POST", "/v1/locks", "leases", body)
        only = self.claims[0]
        return Request("POST", lock_path(only.name), "lease_id", {**body, **only.fields()})


def wish(
    claims: Iterable[Claim],
    together: bool,
    ttl: Duration,
    wait: Duration,
    who: Who,
    metadata: Mapping[str, str] | None,
    terms: Terms | None = None,
) -> Wish:
    """Checks the terms, and returns them with the locks."""
    claims = tuple(claims)
    if not 1 <= len(claims) <= LOCKS_MOST:
        raise ValueError(f"1 to {LOCKS_MOST} locks are taken together, not {len(claims)}")
    _check_who(who)
    if terms is not None and not isinstance(terms, Terms):
        raise TypeError(f"terms are oarlock.Terms, not {terms!r}")
    if metadata is not None:
        if not isinstance(metadata, Mapping):
            raise TypeError(f"metadata is a mapping of texts to texts, not {metadata!r}")
        for key, value in metadata.items():
            _text(key, "a key of metadata")
            _text(value, f"metadata[{key!r}]")
    more = {}
    if terms is not None and terms.reason is not None:
        _text(terms.reason, "reason")
        more["reason"] = terms.reason
    if who.is_kept:
        lives = holder_ttl(ttl)
    else:
        lives = max(seconds(ttl, "ttl", TTL_LEAST, TTL_MOST), TTL_KEPT_LEAST)
    return Wish(
        claims,
        together,
        ttl=lives,
        wait=seconds(wait, "wait", 0, math.inf),
        who=who,
        metadata={**(metadata or {}), **more},
        terms=terms,
    )


def _check_who(who: Who) -> None:
    if who.owner is not None:
        _text(who.owner, "owner")
    if who.holder is not None:
        check_holder(who.holder)
    if not isinstance(who.held, bool):
        raise TypeError(f"held is True or False, not {who.held!r}")
    if who.held and who.holder is None:
        raise ValueError("held needs the name of a holder: pass holder, or set OARLOCK_AS")


def check_holder(name: str) -> None:
    """Raises unless the name of a holder can be sent."""
    _text(name, "the name of a holder")
    if not name:
        raise ValueError("the name of a holder is empty")


def holder_ttl(ttl: Duration) -> float:
    """Returns the TTL of a holder in seconds. With `math.inf` it never expires."""
    return math.inf if ttl == math.inf else seconds(ttl, "ttl", TTL_LEAST, HOLDER_TTL_MOST)


def ttl_field(ttl: float) -> int | None:
    """Returns a TTL as the API has it."""
    return None if ttl == math.inf else milliseconds(ttl)


def check_name(name: str) -> None:
    """Raises unless the name can be sent. The cluster has further rules, and explains them."""
    _text(name, "the name of a lock")
    if not name:
        raise ValueError("the name of a lock is empty")


def _text(value: str, what: str) -> None:
    if not isinstance(value, str):
        raise TypeError(f"{what} is a text, not {value!r}")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise ValueError(f"{what} holds characters that are not Unicode: {value!r}") from error


def lock_path(name: str) -> str:
    """Returns the path of a lock. The slash separates the parts of a name."""
    return "/v1/locks/" + quote(name, safe="/")


def inspect(name: str, stale: bool) -> Request:
    """Returns the request for the state of a lock."""
    check_name(name)
    return Request("GET", lock_path(name) + ("?consistency=stale" if stale else ""), "lock")


def holder_state(name: str) -> Request:
    """Returns the request for what a named holder has."""
    return Request("GET", "/v1/holders?as=" + quote(name, safe=""), "leases")


def page(prefix: str, cursor: str | None) -> Request:
    """Returns the request for a page of the locks whose names begin with `prefix`."""
    _text(prefix, "prefix")
    query = {"prefix": prefix, "limit": "1000", **({"cursor": cursor} if cursor else {})}
    return Request("GET", "/v1/locks?" + urlencode(query, quote_via=quote), "locks")


def force_release(
    name: str, reason: str, token: int | None, every: bool, lock_delay: Duration | None
) -> Request:
    """Returns the request that takes a lock from its holders."""
    check_name(name)
    _text(reason, "reason")
    if token is not None and (isinstance(token, bool) or not isinstance(token, int)):
        raise TypeError(f"token is a whole number, not {token!r}")
    if (token is None) != (every is True):
        raise ValueError("name the token of one holder, or say all=True for every holder")
    query = {"all": "true"} if token is None else {"token": str(token)}
    query["reason"] = reason
    if lock_delay is not None:
        delay = seconds(lock_delay, "lock_delay", 0, LOCK_DELAY_MOST)
        query["lock_delay_ms"] = str(milliseconds(delay))
    path = f"{lock_path(name)}?{urlencode(query, quote_via=quote)}"
    # A second time could take the lock from a holder that came in between.
    return Request("DELETE", path, "released", repeatable=token is not None)
