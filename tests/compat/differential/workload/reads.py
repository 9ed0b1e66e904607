"""Inspections, lists and the history."""

from messages import Fields

from .round import Round


def _consistency(round: Round) -> Fields:
    return round.some(0.3, consistency="stale")


def inspect(round: Round) -> None:
    """Reads a lock, a value or a lease."""
    lock = round.pick_lock()
    path = round.pick(f"/v1/locks/{lock}", f"/v1/values/{lock}", f"/v1/leases/{round.pick_lease().id}")
    round.call("GET", path, None, round.pick_caller(), **_consistency(round))


def check_fencing_token(round: Round) -> None:
    lock, token = round.pick_recent(round.grants) if round.grants else (round.pick_lock(), 1)
    round.call("POST", "/v1/fence", {"name": lock, "token": token}, round.pick_caller())
    round.call("GET", "/v1/history", None, round.pick_caller(), token=token, **_consistency(round))


def list_locks(round: Round) -> None:
    query = {"prefix": round.pick(f"{round.name}/", f"{round.name}/a/"), "limit": round.pick(2, 100)}
    caller = round.pick_caller()
    page = round.call("GET", "/v1/locks", None, caller, **query, **_consistency(round))
    if page.body.get("cursor"):
        round.call("GET", "/v1/locks", None, caller, **query, cursor=page.body["cursor"])


def search_locks(round: Round) -> None:
    state = round.pick("held", "waiting", "frozen", "delayed")
    query = round.some(0.4, find=round.pick("anna", "release"), state=state, skip=1, limit=2)
    round.call("GET", "/v1/overview", None, round.pick_caller(), prefix=f"{round.name}/", **query)


def read_history(round: Round) -> None:
    path = f"/v1/history/{round.pick_lock()}"
    query = round.some(0.4, limit=2, **{"as": round.pick(*round.holders)}) | _consistency(round)
    page = round.call("GET", path, None, round.pick_caller(), **query)
    if page.body.get("next"):
        round.call("GET", path, before=page.body["next"])


def read_everything(round: Round) -> None:
    """Compares all that the API shows of the state of a round."""
    prefix = f"{round.name}/"
    for lock in round.locks:
        round.call("GET", f"/v1/locks/{lock}")
    round.call("GET", "/v1/locks", prefix=prefix, limit=1000)
    round.call("GET", "/v1/freezes", prefix=prefix)
    round.call("GET", "/v1/history", prefix=prefix)

    for caller in dict.fromkeys([round.callers.admin, round.callers.team, round.callers.limited]):
        round.call("GET", "/v1/whoami", caller=caller)
        for holder in (*round.holders, *round.pipelines):
            round.call("GET", "/v1/holders", None, caller, **{"as": holder})
