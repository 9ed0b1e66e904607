"""The life of one lease on unused locks, with requests that reveal each of its options.

An option that a build loses often changes no response to the acquire itself. A lock-delay shows only
after a force release, a minimum hold time after a release, and a build number in a rejection.
"""

from collections.abc import Callable
from dataclasses import replace

from messages import Fields

from . import leases, options
from .acquires import send_changed_retry, send_retry
from .options import add_request_id, build_acquire
from .round import HOUR_MS, MINUTE_MS, Round


def _owner(round: Round, _caller: str) -> Fields:
    return {"owner": round.pick("anna", "@host:17"), "ttl_ms": 30 * MINUTE_MS}


def _session(round: Round, caller: str) -> Fields:
    session = round.call("POST", "/v1/sessions", {"owner": "worker", "ttl_ms": 30 * MINUTE_MS}, caller)
    return {"session_id": session.body["session_id"]} if session.is_success else _owner(round, caller)


def _persistent(round: Round, _caller: str) -> Fields:
    return {"as": round.unique_name("holder-"), "ttl_ms": 30 * MINUTE_MS}


def _command_scoped(round: Round, caller: str) -> Fields:
    return _persistent(round, caller) | {"inside": True}


#: The ways in which a lease can be owned and kept alive.
LIFETIMES: list[Callable[[Round, str], Fields]] = [_owner, _session, _persistent, _command_scoped]

#: The number of locks, whether a single lock uses the multi-lock form, and the fields of each form.
FORMS: list[tuple[int, bool, Fields]] = [
    (1, False, {}),
    (1, True, {}),
    (1, False, {"mode": "shared"}),
    (1, False, {"mode": "permits", "permits": 2, "limit": 3}),
    (1, False, {"any": True, "count": 1}),
    (2, True, {}),
    (2, True, {"mode": "shared"}),
    (2, True, {"any": True}),
    (3, True, {"any": True, "count": 2}),
]


def each_option_alone(round: Round) -> None:
    for option in options.ALL_OPTIONS.values():
        for form in FORMS[:2]:
            _live(round, _owner, form, option(round), round.callers.admin)


def each_form_alone(round: Round) -> None:
    for form in FORMS:
        for lifetime in (_owner, round.pick(*LIFETIMES[1:])):
            _live(round, lifetime, form, {}, round.callers.team)


def random_combination(round: Round) -> None:
    fields = options.pick_options(round, options.ALL_OPTIONS, 0.25)
    lifetime = round.pick(*LIFETIMES)
    if lifetime in (_persistent, _command_scoped):
        fields.pop("once", None)
    if "override" in fields:
        fields.pop("under", None)
    form = round.pick(*FORMS[:2] if "build" in fields or "take_over" in fields else FORMS)
    _live(round, lifetime, form, fields, round.pick_caller(round.callers.admin))


def _live(
    round: Round, lifetime: Callable[[Round, str], Fields], form: tuple[int, bool, Fields], fields: Fields, caller: str
) -> None:
    lock_count, is_multi_lock, form_fields = form
    locks = [round.unique_name() for _ in range(lock_count)]
    fields = lifetime(round, caller) | form_fields | fields | _block(round, locks[0], fields)
    request = add_request_id(round, build_acquire(locks, fields, caller, is_multi_lock), probability=1)

    if not is_multi_lock:
        round.send(replace(request, query={"dry_run": True}))
    response = round.send(request)
    send_retry(round, request)
    if not response.is_success:
        return
    lease = round.leases[-1]

    rival = {"owner": "rival", "ttl_ms": HOUR_MS} | {name: fields[name] for name in ("once",) if name in fields}
    rival |= {"build": fields["build"] - 1} if "build" in fields else {}
    round.call("POST", f"/v1/locks/{lease.lock}", rival)

    # A force release reveals the lock-delay, and a release the minimum hold time.
    if round.chance(0.25):
        leases.hand_over(round, lease)
    if "min_hold_ms" in fields or ("lock_delay_ms" not in fields and round.chance(0.6)):
        round.call("DELETE", f"/v1/leases/{round.leases[-1].id}")
    else:
        round.call("DELETE", f"/v1/locks/{lease.lock}", all=True)
    round.call("GET", f"/v1/locks/{lease.lock}")

    send_changed_retry(round, request)
    round.call("POST", f"/v1/locks/{lease.lock}", rival)
    round.call("GET", f"/v1/history/{lease.lock}")


def _block(round: Round, lock: str, fields: Fields) -> Fields:
    """Creates the obstacle that an option overcomes. Returns the fields that refer to it."""
    if "take_over" in fields:
        round.call("POST", f"/v1/locks/{lock}", {"owner": "victim", "ttl_ms": HOUR_MS})
    if "under" in fields or "override" in fields:
        freeze = round.call("POST", "/v1/freezes", {"name": lock, "owner": "operator", "for_ms": None})
        if "under" in fields:
            return {"under": freeze.body["lease_id"]}
    return {}
