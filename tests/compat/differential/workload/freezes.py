"""Random requests for freezes and their schedules."""

from datetime import UTC, datetime, timedelta

from messages import Fields, Request

from . import options
from .leases import pick_edit
from .round import HOUR_MS, Round


def _pick_scope(round: Round) -> str:
    return round.pick(f"{round.name}/a/", f"{round.name}/b/", f"{round.name}/", round.pick_lock())


def _in_days(days: int) -> datetime:
    return datetime.now(UTC).replace(microsecond=0) + timedelta(days=days)


def schedules(round: Round) -> list[Fields]:
    """Returns a window that is open, a later one and a weekly one. None starts or ends today."""
    weekday = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"][_in_days(3).weekday()]
    return [
        {"until": _in_days(2).isoformat()},
        {"from": _in_days(2).isoformat(), "until": _in_days(4).isoformat()},
        {"every": f"{weekday} 10:00 to 11:00", "zone": round.pick("UTC", "Europe/Berlin")},
    ]


def create_freeze(round: Round, fields: Fields | None = None, caller: str | None = None) -> None:
    if fields is None:
        duration = {"for_ms": round.pick(HOUR_MS, 5 * HOUR_MS, None)} | round.some(0.3, ttl_ms=3 * HOUR_MS)
        fields = round.pick(*schedules(round)) if round.chance(0.25) else duration
        fields |= round.pick({"owner": "operator"}, {"owner": "operator"}, {"as": round.pick(*round.holders)})
        fields |= round.some(0.4, reason="migration", metadata=options.pick_metadata(round))
        fields |= {"name": _pick_scope(round)}
        if fields["name"].endswith("/") and round.chance(0.4):
            fields["except"] = [round.pick(*(lock for lock in round.locks if lock.startswith(fields["name"])))]

    request = Request("POST", "/v1/freezes", fields, access_token=round.pick_caller() if caller is None else caller)
    body = round.send(options.add_request_id(round, request, 0.4 if "for_ms" in fields else 0)).body
    if "lease_id" in body:
        round.freeze_leases.append(body["lease_id"])
    if "plan" in body:
        round.plans.append(body["plan"])


def _pick_freeze(round: Round) -> Fields:
    freezes = round.call("GET", "/v1/freezes", prefix=f"{round.name}/").body["freezes"]
    return round.pick(*freezes) if freezes and round.chance(0.9) else {"name": _pick_scope(round), "token": 1}


def edit_freeze(round: Round) -> None:
    if round.freeze_leases and round.chance(0.4):
        round.call("PATCH", f"/v1/leases/{round.freeze_leases[-1]}", pick_edit(round), round.pick_caller())
        return

    freeze = _pick_freeze(round)
    body = {"name": freeze["name"]} | round.some(0.5, token=freeze["token"]) | pick_edit(round)
    round.call("POST", "/v1/freezes/edit", body, round.pick_caller(round.callers.admin))


def end_freeze(round: Round) -> None:
    """Lifts a freeze, releases its lease, or deletes a schedule."""
    caller = round.pick_caller(round.callers.admin)
    if round.plans and round.chance(0.4):
        round.call("DELETE", f"/v1/freezes/{round.pick_recent(round.plans)}", caller=caller)
    elif round.freeze_leases and round.chance(0.4):
        round.call("DELETE", f"/v1/leases/{round.freeze_leases[-1]}", caller=caller)
    else:
        round.call("POST", "/v1/freezes/lift", {"name": _pick_freeze(round)["name"], "reason": "done"}, caller)


def list_freezes(round: Round) -> None:
    query = round.pick({"prefix": f"{round.name}/"}, {"lock": round.pick_lock()}) | round.some(0.3, consistency="stale")
    round.call("GET", "/v1/freezes", None, round.pick_caller(), **query)
