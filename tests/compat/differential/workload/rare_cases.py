"""Sequences that random requests would seldom produce."""

import itertools
from collections.abc import Callable

from messages import Fields, Request, Response
from pair import UNKNOWN_ID
from side import Side

from . import freezes
from .access import create_token
from .options import PERIOD_MS, add_request_id, build_acquire
from .round import HOUR_MS, MINUTE_MS, Round
from .waits import GRACE_MS

OWNER = {"owner": "anna", "ttl_ms": HOUR_MS}
WAIT = {"wait_ms": HOUR_MS, "grace_ms": GRACE_MS}


def _acquire(round: Round, lock: str, fields: Fields, caller: str | None = None) -> Response:
    return round.call("POST", f"/v1/locks/{lock}", dict(fields), caller)


def _open_session(round: Round, caller: str | None = None) -> Fields:
    return {"session_id": round.call("POST", "/v1/sessions", dict(OWNER), caller).body["session_id"]}


def sessions_deadlock(round: Round) -> None:
    first, second = round.unique_name(), round.unique_name()
    sessions = [_open_session(round), _open_session(round)]
    lease = _acquire(round, first, sessions[0]).body
    _acquire(round, first, sessions[0])
    round.call("POST", f"/v1/leases/{lease['lease_id']}/hand-over", OWNER)

    _acquire(round, second, sessions[1])
    waiter = _acquire(round, second, sessions[0] | WAIT).body
    round.call("POST", f"/v1/leases/{waiter['lease_id']}/renew")
    _acquire(round, first, sessions[1] | WAIT)

    path = f"/v1/sessions/{sessions[1]['session_id']}"
    round.call("POST", f"{path}/renew")
    round.call("GET", path, consistency="stale")
    round.call("DELETE", path)
    round.call("POST", f"{path}/renew")
    round.call("POST", f"/v1/sessions/{UNKNOWN_ID}/renew")


def queue_is_ordered(round: Round) -> None:
    """Queues requests with priorities and builds, in both forms, and removes one of them."""
    lock = round.unique_name()
    lease = _acquire(round, lock, OWNER | {"build": 1}).body
    waiters: list[Fields] = [{"build": 2}, {}, {"priority": 3}, {"priority": 9}, {"build": 3}]
    for number, fields in enumerate(waiters):
        background = {"as": round.unique_name("holder-"), "ttl_ms": HOUR_MS, "background": True}
        fields = fields | (OWNER | WAIT if number == 0 else background)
        round.send(build_acquire([lock], fields, round.callers.admin, is_multi_lock=number % 2 == 1))
    _acquire(round, lock, OWNER | {"build": 2})
    round.call("GET", f"/v1/locks/{lock}")
    round.call("POST", f"/v1/leases/{lease['lease_id']}/renew")
    round.call("DELETE", f"/v1/leases/{lease['lease_id']}")

    lock = round.unique_name()
    _acquire(round, lock, OWNER)
    _acquire(round, lock, OWNER | WAIT)
    waiter_id = round.call("GET", f"/v1/locks/{lock}").body.get("waiter_ids", ["0" * 16])[0]
    round.call("DELETE", f"/v1/locks/{lock}", waiter=waiter_id, reason="stuck")


def pipelines_order_their_builds(round: Round) -> None:
    for is_multi_lock in (False, True):
        lock = round.unique_name()
        for pipeline, build in (("deploy", 2), ("deploy", 1), ("hotfix", 1)):
            fields = OWNER | {"pipeline": pipeline, "build": build}
            if round.send(build_acquire([lock], fields, round.callers.admin, is_multi_lock)).is_success:
                round.call("DELETE", f"/v1/leases/{round.leases[-1].id}")
        round.call("GET", f"/v1/locks/{lock}")


def failure_is_reported(round: Round) -> None:
    """Reports each result, with and without keeping the lock, and retries each write."""
    for result, keep in itertools.product(("failed", "stopped"), (False, True)):
        lock = round.unique_name()
        lease = _acquire(round, lock, OWNER | {"lock_delay_ms": 45 * MINUTE_MS}, round.callers.team).body
        report = {"lease_ids": [lease["lease_id"], UNKNOWN_ID], "result": result, "reason": "exit code 3", "keep": keep}
        for _ in range(2):
            round.call("POST", "/v1/failures", report, round.callers.team)
        round.call("GET", f"/v1/locks/{lock}")

        request_id = round.request_id()
        for _ in range(2):
            round.call("DELETE", f"/v1/kept/{lock}", None, round.callers.team, request_id=request_id)
        _acquire(round, lock, OWNER | {"owner": "rival"})
        round.call("GET", f"/v1/history/{lock}")


def closed_waiter_leaves_queue(round: Round) -> None:
    pair, lock = round.pair, round.unique_name()
    _acquire(round, lock, OWNER)
    _acquire(round, lock, OWNER | WAIT)
    for stream in round.waits.pending.pop().streams:
        stream.close()

    inspection = pair.as_admin(Request("GET", f"/v1/locks/{lock}"))
    pair.wait_until(f"the queue of {lock} is empty", lambda side: side.send(inspection)().body["queue_length"] == 0)
    round.call("GET", f"/v1/locks/{lock}")


def permit_limit_changes(round: Round) -> None:
    lock = round.unique_name()
    for fields in ({"limit": 2}, {"limit": 3}, {"limit": 3, "wait_ms": 1}, {"limit": 2, "permits": 2}):
        _acquire(round, lock, OWNER | {"mode": "permits"} | fields)
    round.call("GET", f"/v1/locks/{lock}")


def tick_fails(round: Round) -> None:
    lock = round.unique_name()
    fields = OWNER | {"once": {"period_ms": PERIOD_MS}}
    _acquire(round, lock, fields)
    _acquire(round, lock, fields)
    round.call("DELETE", f"/v1/locks/{lock}", all=True, lock_delay_ms=0)
    _acquire(round, lock, fields)


def commands_join_holder(round: Round) -> None:
    for is_multi_lock in (False, True):
        lock, holder = round.unique_name(), {"as": round.unique_name("holder-"), "ttl_ms": HOUR_MS}
        inside = holder | {"inside": True, "mode": "shared"}
        steps: list[Fields] = [
            holder | {"held": True},
            holder | {"mode": "shared"},
            holder,
            holder | {"mode": "shared", "ttl_scope": "lock", "ttl_ms": 2 * HOUR_MS},
            inside | {"held": True},
            inside | {"inherited": True, "enclosing": [UNKNOWN_ID]},
        ]
        for fields in steps:
            round.send(build_acquire([lock], fields, round.callers.team, is_multi_lock))

        name = {"as": holder["as"]}
        round.call("GET", f"/v1/history/{lock}", None, round.callers.team, **name)
        for path, body in (("renew", {"lock": lock}), ("release", {"abandoned": True}), ("release", {"lock": lock})):
            request = Request("POST", f"/v1/holders/{path}", name | body, access_token=round.callers.team)
            if is_multi_lock:
                request.body["request_id"] = round.request_id()
            else:
                request.headers["Idempotency-Key"] = round.request_id()
            round.send(request)
            round.send(request)
        round.call("GET", f"/v1/locks/{lock}")


def narrow_token_spares_other_locks(round: Round) -> None:
    """A token must not shorten or end the locks of its holder for which it has no permission."""
    name = {"as": round.unique_name("holder-")}
    forbidden = round.unique_name("b/only-")
    _acquire(round, forbidden, name | {"ttl_ms": 6 * HOUR_MS}, round.callers.team)

    # The repetitions use different transports.
    for _ in range(6):
        request = build_acquire([round.unique_name()], name | {"ttl_ms": HOUR_MS}, round.callers.narrow)
        round.send(add_request_id(round, request, probability=0.8))
    lease = _acquire(round, round.unique_name(), OWNER, round.callers.narrow).body
    round.call("POST", f"/v1/leases/{lease['lease_id']}/hand-over", name | {"ttl_ms": HOUR_MS}, round.callers.narrow)
    round.call("POST", "/v1/holders/renew", name | {"ttl_ms": HOUR_MS}, round.callers.narrow)
    round.call("POST", "/v1/holders/release", name, round.callers.narrow)
    round.call("GET", "/v1/holders", None, round.callers.team, **name)


def quotas_are_reached(round: Round) -> None:
    if not round.callers.admin:
        return

    # With equal quotas, the limit does not identify the resource.
    caller = create_token(round, "equal", {"rights": ["acquire", "inspect"], "locks": 1, "sessions": 1})
    _open_session(round, caller)
    round.call("POST", "/v1/sessions", dict(OWNER), caller)
    _acquire(round, round.unique_name(), {"as": "job", "ttl_ms": HOUR_MS}, caller)

    # The quota on values is ten times that on locks.
    for _ in range(11):
        lock = round.unique_name()
        lease_id = _acquire(round, lock, OWNER, caller).body["lease_id"]
        round.call("PUT", f"/v1/values/{lock}", {"lease_id": lease_id, "value": "1"}, caller)
        round.call("DELETE", f"/v1/leases/{lease_id}", caller=caller)
    _acquire(round, round.unique_name(), OWNER | {"once": {"period_ms": PERIOD_MS}}, caller)

    _acquire(round, round.unique_name(), OWNER, caller)
    _acquire(round, round.unique_name(), OWNER, caller)
    round.call("POST", f"/v1/locks/{round.unique_name()}", OWNER, caller, dry_run=True)
    round.call("GET", "/v1/whoami", caller=caller)


def value_outlives_grant(round: Round) -> None:
    lock = round.unique_name()
    lease = _acquire(round, lock, OWNER).body
    round.call("PUT", f"/v1/values/{lock}", {"lease_id": lease["lease_id"], "value": "1"})
    round.call("PUT", f"/v1/values/{round.unique_name()}", {"lease_id": lease["lease_id"], "value": "1"})
    for _ in range(2):
        round.call("POST", "/v1/fence", {"name": lock, "token": lease["token"]})
        round.call("GET", f"/v1/values/{lock}", consistency="stale")
        round.call("DELETE", f"/v1/values/{lock}")
        round.call("DELETE", f"/v1/leases/{lease['lease_id']}")
    round.call("GET", f"/v1/values/{lock}")
    round.call("GET", "/v1/history", token=2**40)


def freeze_blocks_queue(round: Round) -> None:
    prefix = round.unique_name("frozen-") + "/"
    named = {"as": round.unique_name("holder-"), "name": prefix, "for_ms": HOUR_MS, "ttl_ms": 3 * HOUR_MS}
    freezes.create_freeze(round, named | {"except": [f"{prefix}free"], "metadata": {"a": "b"}}, round.callers.admin)
    for lock in ("free", "blocked"):
        _acquire(round, prefix + lock, OWNER)
    _acquire(round, f"{prefix}blocked", OWNER | WAIT)

    token = round.call("GET", "/v1/freezes", lock=f"{prefix}blocked").body["freezes"][0]["token"]
    round.call("POST", "/v1/freezes/edit", {"name": prefix, "token": token, "for_ms": 2 * HOUR_MS, "reason": "longer"})
    round.call("POST", "/v1/holders/release", {"as": named["as"], "freeze": prefix})
    round.call("POST", "/v1/freezes/edit", {"name": prefix, "reason": "late"})

    for schedule in freezes.schedules(round):
        freezes.create_freeze(round, schedule | {"name": prefix, "owner": "operator"}, round.callers.admin)
    round.call("POST", "/v1/freezes/lift", {"name": prefix, "reason": "done"})
    round.call("GET", "/v1/freezes", prefix=prefix, consistency="stale")
    for _ in range(2):
        round.call("DELETE", f"/v1/freezes/{round.plans[-1]}")


def leases_expire(round: Round) -> None:
    """Shortens a TTL to 100 ms while another request waits, with and without a lock-delay."""
    for lock_delay_ms in (0, 45 * MINUTE_MS):
        lock = round.unique_name()
        lease = _acquire(round, lock, OWNER | {"lock_delay_ms": lock_delay_ms}).body
        _acquire(round, lock, OWNER | WAIT | {"owner": "waiter"})
        _expire(round, lock, Request("POST", f"/v1/leases/{lease['lease_id']}/hand-over", OWNER | {"ttl_ms": 100}))

        lock, name = round.unique_name(), {"as": round.unique_name("holder-")}
        lease = _acquire(round, lock, name | OWNER | {"lock_delay_ms": lock_delay_ms}).body
        _expire(round, lock, Request("POST", "/v1/holders/renew", name | {"ttl_ms": 100}))
        round.call("POST", f"/v1/leases/{lease['lease_id']}/renew")
        _acquire(round, lock, name | {"held": True})


def _expire(round: Round, lock: str, request: Request) -> None:
    pair = round.pair
    # On a slow host, the lease may have expired before the response is built.
    pair.log(str(request))
    pair.candidate.switch_gateway()
    pair.send_unchecked(pair.as_admin(request))

    def has_expired(side: Side) -> bool:
        holders = side.send(pair.as_admin(Request("GET", f"/v1/locks/{lock}")))().body["holders"]
        return all(holder["owner"] != OWNER["owner"] for holder in holders)

    pair.wait_until(f"the lease of {lock} has expired", has_expired)
    round.waits.settle()
    round.call("GET", f"/v1/locks/{lock}")


def connection_holds_lock(round: Round) -> None:
    pair = round.pair
    lock, holder = round.unique_name(), round.unique_name("holder-")
    permits = {"mode": "permits", "permits": 2, "limit": 3}
    _acquire(round, lock, {"as": holder, "ttl_ms": HOUR_MS} | permits)

    joining = {"as": holder, "held": True} | permits
    for fields in ({"owner": "ben"}, {"owner": "ben", "wait_ms": HOUR_MS} | permits | {"permits": 1}, joining):
        query = fields | {"request_id": round.request_id(), "grace_ms": GRACE_MS}
        request = pair.as_admin(Request("GET", f"/v1/hold/{lock}", query=query))
        pair.candidate.switch_gateway()
        pair.log(str(request))
        streams = [side.open_stream(request) for side in pair.sides]
        expected, actual = (stream.receive() for stream in streams)
        pair.check_http(request, expected, actual)

        if expected.is_success:
            round.call("DELETE", f"/v1/leases/{expected.body['lease_id']}")
        for stream in streams:
            stream.close()


def every_field_is_used(round: Round) -> None:
    """Uses the fields of writes that random requests may miss, and retries each with a request id."""
    lock, name = round.unique_name(), {"as": round.unique_name("holder-")}
    metadata = {"metadata": {"job": "17"}}

    def send_twice(path: str, body: Fields, has_header: bool) -> Response:
        id_field = {"Idempotency-Key" if has_header else "request_id": round.request_id()}
        headers, body = (id_field, body) if has_header else ({}, body | id_field)
        request = Request("POST", path, body, {}, headers, round.callers.admin)
        round.send(request)
        return round.send(request)

    lease_id = _acquire(round, lock, OWNER).body["lease_id"]
    round.call("PATCH", f"/v1/leases/{lease_id}", {"for_ms": 9 * HOUR_MS, "reason": "longer"})
    for has_header in (False, True):
        session = {"session_id": send_twice("/v1/sessions", OWNER | metadata, has_header).body["session_id"]}
        for successor in (session | metadata, name | OWNER | {"ttl_scope": "lock"}, name | OWNER):
            response = send_twice(f"/v1/leases/{lease_id}/hand-over", successor, has_header)
            lease_id = response.body.get("lease_id", lease_id)
        send_twice("/v1/holders/renew", name | {"ttl_ms": 2 * HOUR_MS}, has_header)
        freeze = {"name": round.unique_name(), "owner": "operator", "for_ms": HOUR_MS, "reason": "migration"}
        send_twice("/v1/freezes", freeze, has_header)

    # The wait is not part of the identity of a request.
    body = OWNER | {"request_id": round.request_id()}
    _acquire(round, f"{lock}-2", body)
    round.pair.tally.count("changed retry", _acquire(round, f"{lock}-2", body | {"wait_ms": 1}).is_success)
    _read_with_every_parameter(round, lock, lease_id)


def _read_with_every_parameter(round: Round, lock: str, lease_id: str) -> None:
    stale = {"consistency": "stale"}
    token = round.call("GET", f"/v1/leases/{lease_id}", None, None, **stale).body["token"]
    round.call("GET", f"/v1/locks/{lock}", None, None, **stale)
    round.call("GET", "/v1/history", None, None, token=token, **stale)
    round.call("GET", "/v1/overview", prefix=lock, find="anna", state="held", skip=1, limit=1)
    round.call("GET", "/v1/overview", prefix=lock, sort="-name", runs=True)
    round.call("GET", "/v1/metrics", prefix=lock)

    page = round.call("GET", f"/v1/history/{lock}", None, None, limit=1, **stale).body
    round.call("GET", f"/v1/history/{lock}", before=page["next"])
    page = round.call("GET", "/v1/locks", None, None, prefix=lock, limit=1, **stale).body
    round.call("GET", "/v1/locks", prefix=lock, cursor=page["cursor"])
    history = round.call("GET", "/v1/history", prefix=lock).body
    round.call("GET", "/v1/history", lock=lock, after=history["next"])


def watch_is_denied(round: Round) -> None:
    if round.callers.outsider:
        round.call("GET", "/v1/watch", None, round.callers.outsider, prefix=f"{round.name}/")


RARE_CASES: list[Callable[[Round], None]] = [
    sessions_deadlock,
    queue_is_ordered,
    pipelines_order_their_builds,
    failure_is_reported,
    closed_waiter_leaves_queue,
    permit_limit_changes,
    tick_fails,
    commands_join_holder,
    narrow_token_spares_other_locks,
    quotas_are_reached,
    value_outlives_grant,
    freeze_blocks_queue,
    leases_expire,
    connection_holds_lock,
    every_field_is_used,
    watch_is_denied,
]
