"""Invalid requests, and valid ones at the same limits."""

from messages import Fields, Request
from pair import UNKNOWN_ID

from .options import build_acquire
from .round import DAY_MS, HOUR_MS, Round

OWNER: Fields = {"owner": "anna", "ttl_ms": HOUR_MS}
HOLDER: Fields = {"as": "invalid requests"}
INSIDE = HOLDER | {"inside": True}

#: Each replaces fields of a valid acquire.
ACQUIRE_CHANGES: list[Fields] = [
    *({"owner": owner} for owner in ("", "x" * 256, "x" * 257, "a\nb", 7)),
    *({"ttl_ms": ttl_ms} for ttl_ms in (99, DAY_MS, DAY_MS + 1, -1, 6e6, 6e6 + 0.5, "long")),
    *({"metadata": {"k": "x" * size}} for size in (4095, 4096)),
    *({"mode": "permits"} | fields for fields in ({}, {"limit": 0}, {"limit": 100_001}, {"limit": 2, "permits": 3})),
    *({"max_hold_ms": hold_ms} for hold_ms in (999, 366 * DAY_MS, 366 * DAY_MS + 1)),
    *({"min_hold_ms": hold_ms} for hold_ms in (0, 366 * DAY_MS, 366 * DAY_MS + 1)),
    *({"wait_ms": wait_ms} for wait_ms in (-1, 3660 * DAY_MS, 3660 * DAY_MS + 1)),
    *({"once": once} for once in ({}, {"period_ms": 0}, {"period_ms": 1000 * DAY_MS})),
    *({flag: True} for flag in ("inside", "held", "background", "inherited", "now")),
    {"unknown": 1},
    {"mode": "other"},
    {"permits": 1},
    {"limit": 1},
    {"grace_ms": 300_001},
    {"lock_delay_ms": HOUR_MS + 1},
    {"priority": 10},
    {"request_id": "short"},
    {"session_id": UNKNOWN_ID},
    {"build": -1},
    {"build": 1, "mode": "shared"},
    {"build": 1, "any": True},
    {"any": True, "mode": "shared"},
    {"count": 1},
    {"any": True, "count": 3},
    {"under": "short"},
    {"under": UNKNOWN_ID, "override": "both"},
    {"override": ""},
    {"take_over": ""},
    {"take_over": "pool", "any": True},
    {"ttl_scope": "lock"},
    {"enclosing": []},
    {"once": {"period_ms": DAY_MS}, "wait_ms": 2},
    {"as": ""},
    {"as": "x" * 257},
    HOLDER | {"once": {"period_ms": DAY_MS}},
    HOLDER | {"session_id": UNKNOWN_ID},
    HOLDER | {"ttl_ms": 366 * DAY_MS + 1},
    HOLDER | {"background": True, "wait_ms": 1},
    HOLDER | {"held": True, "take_over": "both"},
    HOLDER | {"metadata": {"k": "x" * 4085}},
    INSIDE | {"background": True},
    INSIDE | {"ttl_ms": None},
    INSIDE | {"ttl_scope": "lock"},
    INSIDE | {"inherited": True, "held": True},
    INSIDE | {"inherited": True, "enclosing": ["short"]},
]


def invalid_acquires(round: Round) -> None:
    for change in ACQUIRE_CHANGES:
        for is_multi_lock in (False, True):
            round.send(build_acquire([round.unique_name()], OWNER | change, round.callers.team, is_multi_lock))

    for name in ("a//b", "a/../b", "a /b", "pr\u200bod", "e\u0301", "x" * 513, "a/"):
        for is_multi_lock in (False, True):
            round.send(build_acquire([f"{round.name}/{name}"], OWNER, round.callers.team, is_multi_lock))

    lock = round.unique_name()
    many = [f"{lock}-{number}" for number in range(65)]
    for locks, fields in (([], {}), ([lock, lock], {}), (many, {}), (many[:2], {"build": 1, "take_over": "all"})):
        round.send(build_acquire(locks, OWNER | fields, round.callers.team, is_multi_lock=True))

    body = OWNER | {"request_id": round.request_id()}
    for path, fields in ((f"/v1/locks/{lock}", body), ("/v1/locks", body | {"locks": [{"name": lock}]})):
        round.send(Request("POST", path, fields, {}, {"Idempotency-Key": round.request_id()}, round.callers.team))
    for content in (b"", b"{", b"[]", b'{"owner": "a", "owner": "b", "ttl_ms": null}', b'{"owner": "anna"}'):
        round.call("POST", f"/v1/locks/{lock}", content)


def invalid_other_requests(round: Round) -> None:
    lock = round.unique_name()
    lease_id = round.call("POST", f"/v1/locks/{lock}", OWNER).body["lease_id"]
    freeze = {"name": lock, "owner": "operator", "for_ms": HOUR_MS}
    bodies: dict[tuple[str, str], list[Fields]] = {
        ("PATCH", f"/v1/leases/{lease_id}"): [{}, {"for_ms": 999}, {"reason": "x" * 1025}],
        ("POST", f"/v1/leases/{lease_id}/renew"): [{"ttl_ms": HOUR_MS}],
        ("POST", f"/v1/leases/{lease_id}/hand-over"): [
            {"owner": "ben"},
            {"ttl_ms": HOUR_MS},
            {"session_id": UNKNOWN_ID},
            OWNER | {"session_id": UNKNOWN_ID},
            OWNER | {"ttl_scope": "lock"},
            HOLDER | {"session_id": UNKNOWN_ID},
        ],
        ("POST", "/v1/leases/short/renew"): [{}],
        ("POST", "/v1/sessions"): [{"owner": "anna"}, OWNER | {"ttl_ms": None}, OWNER | {"ttl_ms": 99}],
        ("PUT", f"/v1/values/{lock}"): [{"value": "1"}, {"lease_id": lease_id, "value": "x" * 4097}],
        ("POST", "/v1/holders/renew"): [{}, HOLDER | {"ttl_ms": 99}],
        ("POST", "/v1/holders/release"): [{}, HOLDER | {"lock": lock, "freeze": lock}],
        ("POST", "/v1/freezes"): [
            {"name": lock, "owner": "operator"},
            freeze | {"for_ms": 999},
            freeze | {"except": ["elsewhere"]},
            freeze | {"every": "sometimes", "zone": "UTC"},
            {"name": lock, "owner": "operator", "until": "2001-01-01T00:00:00Z"},
        ],
        ("POST", "/v1/freezes/lift"): [{"name": lock}],
        ("POST", "/v1/fence"): [{"name": lock}],
        ("PUT", f"/v1/locks/{lock}"): [{}],
        ("POST", "/v1/nothing"): [{}],
    }
    for (method, path), invalid_bodies in bodies.items():
        for body in invalid_bodies:
            round.call(method, path, body)

    for query in ({}, {"all": True, "token": 1}, {"all": True, "lock_delay_ms": 367 * DAY_MS}, {"waiter": "short"}):
        round.call("DELETE", f"/v1/locks/{lock}", None, None, **query)
    for path in ("/v1/locks", "/v1/overview", "/v1/metrics", f"/v1/history/{lock}"):
        round.call("GET", path, limit=0, prefix=lock)
    for path in (f"/v1/locks/{lock}", "/v1/freezes"):
        round.call("GET", path, consistency="other")
