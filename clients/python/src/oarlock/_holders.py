"""The calls of a holder with a name, whose locks outlive this process.

Nothing here renews a lock in the background or takes a request back. A repeated acquire returns the
lease that the holder has, so a call that is interrupted must not release it.
"""

from __future__ import annotations

import time
from typing import Any

from ._attempt import Answer
from ._connections import Late, within
from ._durations import Duration
from ._errors import Refused
from ._locking import Hear, may_ask_anew
from ._nodes import Nodes
from ._requests import WAIT_ONCE_MOST, Request, Wish, check_name, holder_ttl, ttl_field
from ._types import Grant

#: A longer wait than one request allows is repeated after so many seconds, which keeps its place.
_REPEAT_AFTER = WAIT_ONCE_MOST / 2


async def acquire(nodes: Nodes, wish: Wish, timeout: float, hear: Hear) -> Grant:
    """Takes a lock for the holder, or waits for it as long as the wish says."""
    if wish.wait:
        answer = await _wait(nodes, wish, timeout, hear)
    else:
        answer = await nodes.acquire(wish.request(), timeout)
    return Grant(lock=answer.data["lock"], token=answer.data["token"])


async def _wait(nodes: Nodes, wish: Wish, timeout: float, hear: Hear) -> Answer:
    ends = time.monotonic() + wish.wait
    while True:
        left = max(ends - time.monotonic(), 0.001)
        wait = min(left, WAIT_ONCE_MOST)
        following = nodes.follow(wish.request(wait), wait + timeout, hear)
        try:
            return await (following if wait == left else within(_REPEAT_AFTER, following))
        except Late:
            continue
        except Refused as refused:
            if not may_ask_anew(refused) or time.monotonic() >= ends:
                raise


def renewal(holder: str, ttl: Duration | None, lock: str | None) -> Request:
    """Returns the request that renews a holder."""
    body = _body(holder, lock)
    if ttl is not None:
        body["ttl_ms"] = ttl_field(holder_ttl(ttl))
    # A late copy could undo a newer TTL.
    return Request("POST", "/v1/holders/renew", "leases", body, repeatable=ttl is None)


def release(holder: str, lock: str | None) -> Request:
    """Returns the request that releases one lock of a holder, or all of them."""
    # A late copy could end a lock that the next job took under the same name.
    return Request("POST", "/v1/holders/release", "released", _body(holder, lock), repeatable=False)


def released(answer: Answer) -> list[str]:
    """Returns the names of the locks that a release ended, without those of freezes."""
    return sorted({it["lock"] for it in answer.data["released"] if "freeze" not in it})


def _body(holder: str, lock: str | None) -> dict[str, Any]:
    if lock is None:
        return {"as": holder}
    check_name(lock)
    return {"as": holder, "lock": lock}
