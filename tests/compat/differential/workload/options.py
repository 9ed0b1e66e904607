"""The forms and options of an acquire."""

import time
from collections.abc import Callable

from messages import Fields, Request
from pair import UNKNOWN_ID

from .round import DAY_MS, HOUR_MS, MINUTE_MS, Round
from .waits import GRACE_MS

#: The period of scheduled jobs. Periods are aligned to the wall clock, so a long one makes the day
#: on which a seed runs almost irrelevant.
PERIOD_MS = 300 * DAY_MS


def pick_ttl_ms(round: Round) -> int | None:
    return round.pick(30 * MINUTE_MS, 2 * HOUR_MS, 6 * HOUR_MS, None)


def pick_metadata(round: Round) -> Fields:
    # Nodes must drop the reserved keys.
    reserved = {"oarlock.as": "forged", "oarlock.override": "forged", "reason": "Zürich"}
    return round.pick({"reason": "release 1.4"}, {"job": "17", "url": "https://ci.example/17"}, reserved)


def pick_mode(round: Round) -> Fields:
    permits = {"mode": "permits", "limit": round.pick(3, 3, 3, 4)} | round.some(0.6, permits=round.pick(1, 2))
    return round.pick({}, {}, {}, {"mode": "exclusive"}, {"mode": "shared"}, {"mode": "shared"}, permits)


def pick_wait(round: Round) -> Fields:
    """Returns a wait that either times out immediately, or never during the scenario."""
    return {"wait_ms": round.pick(1, 25 * MINUTE_MS, HOUR_MS, 8 * HOUR_MS), "grace_ms": GRACE_MS}


def _build(round: Round) -> Fields:
    pipeline = round.some(0.5, pipeline=round.pick("deploy", "hotfix"))
    return {"build": round.random.randint(1, 5)} | pipeline


def _once(round: Round) -> Fields:
    started_ms = int(time.time() * 1000) + round.pick(-47, 0, 47) * PERIOD_MS // 100
    return {"once": {"period_ms": PERIOD_MS} | round.some(0.6, started_ms=started_ms)}


#: The options that a lease keeps, so that they affect how its grant is shown or how it ends.
LEASE_OPTIONS: dict[str, Callable[[Round], Fields]] = {
    "metadata": lambda round: {"metadata": pick_metadata(round)},
    "lock_delay": lambda round: {"lock_delay_ms": round.pick(10 * MINUTE_MS, 45 * MINUTE_MS)},
    "priority": lambda round: {"priority": round.pick(0, 3, 9)},
    "max_hold": lambda round: {"max_hold_ms": round.pick(20 * MINUTE_MS, 4 * HOUR_MS)},
    "min_hold": lambda round: {"min_hold_ms": round.pick(40 * MINUTE_MS, 3 * HOUR_MS)},
}
#: These options also change the metadata or the history of a lease.
MARKING_OPTIONS: dict[str, Callable[[Round], Fields]] = {
    "build": _build,
    "override": lambda round: {"override": "hotfix"},
    "once": _once,
}
#: The options that only decide whether and when a request is granted.
ADMISSION_OPTIONS: dict[str, Callable[[Round], Fields]] = {
    "under": lambda round: {"under": round.pick(*round.freeze_leases or [UNKNOWN_ID])},
    "take_over": lambda round: {"take_over": "outage"} | round.some(0.6, now=True),
}
ALL_OPTIONS = LEASE_OPTIONS | MARKING_OPTIONS | ADMISSION_OPTIONS


def pick_options(round: Round, options: dict[str, Callable[[Round], Fields]], probability: float) -> Fields:
    fields: Fields = {}
    for option in options.values():
        if round.chance(probability):
            fields |= option(round)
    return fields


def pick_holder_ttl(round: Round) -> Fields:
    """Returns the TTL of a persistent lease, in one of its forms."""
    ttl = {"ttl_ms": pick_ttl_ms(round)}
    return round.pick({}, ttl, ttl, ttl, ttl | {"ttl_scope": "lock"}, ttl | {"ttl_scope": "holder"})


def build_acquire(locks: list[str], fields: Fields, access_token: str, is_multi_lock: bool = False) -> Request:
    """Builds a request in the single-lock form if possible. `fields` apply to all locks."""
    if len(locks) == 1 and not is_multi_lock:
        return Request("POST", f"/v1/locks/{locks[0]}", fields, access_token=access_token)

    claim = {name: fields[name] for name in ("mode", "permits", "limit", "lock_delay_ms") if name in fields}
    body = {name: value for name, value in fields.items() if name not in claim}
    body["locks"] = [{"name": lock} | claim for lock in locks]
    return Request("POST", "/v1/locks", body, access_token=access_token)


def add_request_id(round: Round, request: Request, probability: float = 0.6) -> Request:
    """Sometimes adds a request id to the body or to the headers."""
    if round.chance(probability):
        if round.chance(0.7):
            request.body["request_id"] = round.request_id()
        else:
            request.headers["Idempotency-Key"] = round.request_id()
    return request


def locks_of(request: Request) -> list[str]:
    if request.path == "/v1/locks":
        return [claim["name"] for claim in request.body["locks"]]
    return [request.path.removeprefix("/v1/locks/")]
