"""Random requests for the leases, sessions, named holders and values of a round."""

from messages import Fields, Request
from pair import UNKNOWN_ID

from . import options
from .options import add_request_id
from .round import HOUR_MS, MINUTE_MS, Lease, Round, Session


def renew(round: Round) -> None:
    lease = round.pick_lease()
    response = round.call("POST", f"/v1/leases/{lease.id}/renew", caller=round.pick_caller(lease.access_token))
    if response.problem == "lease-gone":
        round.forget(lease)


def release(round: Round) -> None:
    # Most queues would otherwise never move.
    awaited = {lock for wait in round.waits.pending for lock in options.locks_of(wait.request)}
    blocking = [lease for lease in round.leases if lease.lock in awaited]
    lease = blocking[0] if blocking and round.chance(0.6) else round.pick_lease()
    response = round.call("DELETE", f"/v1/leases/{lease.id}", caller=round.pick_caller(lease.access_token))
    if response.status != 403:
        round.forget(lease)


def edit(round: Round) -> None:
    lease = round.pick_lease()
    if not lease.can_share_grant:
        round.call("PATCH", f"/v1/leases/{lease.id}", pick_edit(round), round.pick_caller(lease.access_token))


def pick_edit(round: Round) -> Fields:
    end = {"for_ms": round.pick(55 * MINUTE_MS, 9 * HOUR_MS, None)}
    return round.pick(end, {"reason": "second half"}, end | {"reason": "longer"})


def hand_over(round: Round, lease: Lease | None = None) -> None:
    lease = lease or round.pick_lease()
    metadata = round.some(0.4, metadata=options.pick_metadata(round))
    successors = [
        {"owner": "successor", "ttl_ms": options.pick_ttl_ms(round)} | metadata,
        {"as": round.pick(*round.holders)} | options.pick_holder_ttl(round) | metadata | round.some(0.3, owner="next"),
    ]
    # Later leases of the session could join the grant, so the session must be a new one.
    if round.chance(0.25):
        session = round.call("POST", "/v1/sessions", {"owner": "successor", "ttl_ms": 7 * HOUR_MS})
        successors = [{"session_id": session.body["session_id"]} | metadata | round.some(0.5, owner="next")]

    caller = round.pick_caller(lease.access_token)
    request = Request("POST", f"/v1/leases/{lease.id}/hand-over", round.pick(*successors), access_token=caller)
    if round.send(add_request_id(round, request)).is_success:
        round.forget(lease)


def force_release(round: Round) -> None:
    lock = round.pick_lock()
    view = round.call("GET", f"/v1/locks/{lock}").body
    query = round.some(0.7, reason="runner was deleted")

    if view.get("waiter_ids") and round.chance(0.5):
        query["waiter"] = round.pick(*view["waiter_ids"])
    else:
        tokens = [holder["token"] for holder in view["holders"]] or [view["last_token"] or 1]
        query |= round.pick({"all": True}, {"token": round.pick(*tokens)})
        query |= round.some(0.8, lock_delay_ms=round.pick(0, 0, 0, 50 * MINUTE_MS))
    response = round.call("DELETE", f"/v1/locks/{lock}", None, round.pick_caller(round.callers.admin), **query)

    if response.is_success and "all" in query:
        for lease in [lease for lease in round.leases if lease.lock == lock]:
            round.forget(lease)


def open_session(round: Round) -> None:
    caller = round.pick_caller()
    body = {"owner": round.pick("worker", "@host:18"), "ttl_ms": round.pick(HOUR_MS, 7 * HOUR_MS)}
    body |= round.some(0.4, metadata=options.pick_metadata(round))
    response = round.send(add_request_id(round, Request("POST", "/v1/sessions", body, access_token=caller)))
    if response.is_success:
        lease_options = options.pick_options(round, options.LEASE_OPTIONS, 0.2) | round.some(0.3, owner="thread")
        # The minimum hold of a shared lock takes a fencing token when its lease ends, and a session
        # ends its leases in the order of their ids.
        lease_options.pop("min_hold_ms", None)
        round.sessions.append(Session(response.body["session_id"], caller, lease_options))


def use_session(round: Round) -> None:
    """Renews, inspects or closes a session."""
    unknown = Session(UNKNOWN_ID, round.callers.team, {})
    session = round.pick_recent(round.sessions) if round.sessions and round.chance(0.9) else unknown
    method, suffix = round.pick(("POST", "/renew"), ("GET", ""), ("DELETE", ""))
    query = round.some(0.3, consistency="stale") if method == "GET" else {}
    round.call(method, f"/v1/sessions/{session.id}{suffix}", None, round.pick_caller(session.access_token), **query)

    # A closed session stays in use for a while, so that requests for it are rejected.
    if method == "DELETE" and round.chance(0.7):
        open_session(round)


def _pick_holder(round: Round) -> Fields:
    return {"as": round.pick(*round.holders, *round.pipelines)}


def inspect_holder(round: Round) -> None:
    round.call("GET", "/v1/holders", None, round.pick_caller(), **_pick_holder(round))


def renew_holder(round: Round) -> None:
    body = _pick_holder(round) | round.some(0.4, lock=round.pick_lock(), ttl_ms=options.pick_ttl_ms(round))
    round.send(add_request_id(round, Request("POST", "/v1/holders/renew", body, {}, {}, round.pick_caller()), 0.4))


def release_holder(round: Round) -> None:
    lock = {"lock": round.pick_lock()}
    body = _pick_holder(round) | round.pick({}, {}, lock, lock, {"freeze": f"{round.name}/a/"}, {"abandoned": True})
    round.send(add_request_id(round, Request("POST", "/v1/holders/release", body, {}, {}, round.pick_caller()), 0.4))


def write_value(round: Round) -> None:
    lease = round.pick_lease()
    lock = lease.lock if round.chance(0.85) else round.pick_lock()
    body = {"lease_id": lease.id, "value": round.pick("10.0.0.3:8080", "žluťoučký", "", None)}
    round.call("PUT", f"/v1/values/{lock}", body, round.pick_caller(lease.access_token))


def delete_value(round: Round) -> None:
    round.call("DELETE", f"/v1/values/{round.pick_lock()}", caller=round.pick_caller())
