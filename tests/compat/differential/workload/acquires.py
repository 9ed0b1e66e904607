"""Random acquires that compete for the locks of a round, their dry runs, and retries."""

from dataclasses import replace

from messages import Fields, Request, Response

from . import options
from .leases import open_session
from .options import add_request_id, build_acquire, locks_of, pick_options
from .round import HOUR_MS, MINUTE_MS, Round
from .waits import is_long_wait

#: Each pending wait is polled after every write.
PENDING_WAITS_MAX = 4


def acquire(round: Round) -> None:
    request = _random_acquire(round)
    if is_long_wait(request) and not _can_wait(round, request):
        request.body["wait_ms"] = 1

    if request.path != "/v1/locks" and round.chance(0.25):
        round.send(replace(request, query={"dry_run": True}))
    round.send(add_request_id(round, request))
    if round.chance(0.4):
        round.call("GET", f"/v1/locks/{locks_of(request)[0]}")


def _random_acquire(round: Round) -> Request:
    fields, caller = round.pick(_as_owner, _as_owner, _in_session, _as_holder, _as_holder, _as_pipeline)(round)
    fields |= options.pick_mode(round) | pick_options(round, options.ADMISSION_OPTIONS, 0.1)
    if "background" not in fields and "once" not in fields and round.chance(0.6):
        fields |= options.pick_wait(round)

    # Combinations that are always invalid would only dilute the workload.
    if "build" in fields:
        fields = {name: value for name, value in fields.items() if name not in ("mode", "permits", "limit")}
    if "build" in fields or "take_over" in fields or round.chance(0.65):
        return build_acquire([round.pick_lock()], fields, caller, is_multi_lock=round.chance(0.25))

    locks = round.random.sample(round.locks[:5], round.pick(2, 2, 3))
    if fields.get("mode", "exclusive") == "exclusive" and round.chance(0.5):
        return build_acquire(locks, fields | {"any": True} | round.some(0.4, count=round.pick(1, 2)), caller)

    request = build_acquire(locks, fields, caller)
    if round.chance(0.3):
        request.body["locks"][-1] = {"name": locks[-1]} | options.pick_mode(round) | _lock_delay(fields)
    return request


def _lock_delay(fields: Fields) -> Fields:
    return {"lock_delay_ms": fields["lock_delay_ms"]} if "lock_delay_ms" in fields else {}


def _as_owner(round: Round) -> tuple[Fields, str]:
    fields = {"owner": round.pick("anna", "ben", "@host:17"), "ttl_ms": options.pick_ttl_ms(round)}
    fields |= pick_options(round, options.LEASE_OPTIONS | options.MARKING_OPTIONS, 0.13)
    return fields, round.pick_caller()


def _in_session(round: Round) -> tuple[Fields, str]:
    if not round.sessions:
        open_session(round)
    if not round.sessions:
        return _as_owner(round)
    session = round.pick(*round.sessions[-2:])
    return {"session_id": session.id} | session.options, round.pick_caller(session.access_token)


def _as_holder(round: Round) -> tuple[Fields, str]:
    fields = {"as": round.pick(*round.holders)} | options.pick_holder_ttl(round)
    fields |= round.some(0.15, owner="job 2", held=True) | round.some(0.25, background=True)
    fields |= pick_options(round, options.LEASE_OPTIONS | options.MARKING_OPTIONS, 0.13)
    fields.pop("once", None)
    return fields, round.pick_caller()


def _as_pipeline(round: Round) -> tuple[Fields, str]:
    """Acts as a holder whose commands join its locks."""
    name = f"{round.name} pipeline"
    if name not in round.pipelines:
        round.pipelines[name] = pick_options(round, options.LEASE_OPTIONS, 0.25)

    inside = {"inside": True, "ttl_ms": 35 * MINUTE_MS}
    enclosing = [lease.id for lease in round.leases if lease.can_share_grant][-3:]
    inherited = inside | {"inherited": True} | round.some(0.6, enclosing=enclosing)
    kind = round.pick(options.pick_holder_ttl(round), inside, inside | {"held": True}, inherited)
    return {"as": name} | kind | round.pipelines[name], round.pick_caller(round.callers.team)


def _can_wait(round: Round, request: Request) -> bool:
    """Whether the first event of a long wait would prove that this request is queued."""
    if len(round.waits.pending) >= PENDING_WAITS_MAX:
        return False
    if "as" not in request.body or "inside" in request.body:
        return True

    # If the holder is queued already, a node reports that position before it has the outcome.
    holder = round.call("GET", "/v1/holders", caller=request.access_token, **{"as": request.body["as"]})
    return holder.problem == "holder-unknown" or (holder.is_success and not holder.body["waiting"])


def retry(round: Round) -> None:
    """Repeats an earlier request with its request id, with the same or with changed content."""
    if not round.retryable:
        return

    request, first_response = round.pick_recent(round.retryable)
    if is_long_wait(request):
        is_pending = any(wait.request.body is request.body for wait in round.waits.pending)
        if is_pending and len(round.waits.pending) <= PENDING_WAITS_MAX:
            round.send(request)
    elif first_response.is_success and round.chance(0.5):
        send_changed_retry(round, request)
    else:
        send_retry(round, request)


def send_retry(round: Round, request: Request) -> Response:
    response = round.send(request)
    round.pair.tally.count("retry", response.is_success)
    return response


def send_changed_retry(round: Round, request: Request) -> None:
    """Changes or removes one field. Some fields are not part of the identity of a request."""
    body = request.body
    changes: list[Fields] = [{"wait_ms": 1}, {"grace_ms": 200_000}] if request.path.startswith("/v1/locks") else [{}]
    if request.path.startswith("/v1/locks/"):
        changes.append({"mode": "shared"})

    # If the cluster has not remembered the request, the changed one must not join a grant.
    if "session_id" not in body and body.get("as") not in round.pipelines:
        changes += [{"owner": "another"}, {"ttl_ms": 5 * HOUR_MS}, {"metadata": {"changed": "yes"}}]
        removable = [name for name in body if name not in ("request_id", "owner", "locks", "grace_ms")]
        if removable and round.chance(0.5):
            removed = round.pick(*removable)
            body, changes = {name: value for name, value in body.items() if name != removed}, [{}]
        elif request.path.startswith("/v1/locks") and round.chance(0.5):
            changes = [round.pick(*options.ALL_OPTIONS.values())(round)]

    changed = replace(request, body=body | round.pick(*changes), access_token=round.pick_caller(request.access_token))
    round.pair.tally.count("changed retry", round.send(changed).is_success)


def disconnect(round: Round) -> None:
    """Disconnects a waiter, and sometimes continues its wait with the same request id."""
    if not round.waits.pending:
        return

    wait = round.pick(*round.waits.pending)
    request = wait.request
    round.waits.disconnect(wait)
    round.call("GET", f"/v1/locks/{locks_of(request)[0]}")
    if ("request_id" in request.body or request.headers) and round.chance(0.6):
        round.waits.resume(request)
