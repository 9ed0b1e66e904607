"""The Terraform, lockgate and Tracker protocols."""

import base64
import json

from messages import Fields, Json, Response
from pair import time_limit

from .round import Round

#: The kinds of request that must both succeed and be rejected.
KINDS = [
    *(f"Terraform {action}" for action in ("lock", "unlock", "write", "read", "delete")),
    *(f"lockgate {action}" for action in ("acquire", "renew-lease", "release")),
    *(f"Tracker {action}" for action in ("lock", "get", "update", "unlock")),
]


def _call(round: Round, kind: str, method: str, path: str, body: Json, caller: str, **query: Json) -> Response:
    response = round.call(method, path, body, caller, **query)
    has_error = isinstance(response.body, dict) and bool(response.body.get("err"))
    round.pair.tally.count(kind, response.is_success and not has_error)
    return response


def _terraform(round: Round, action: str, name: str, lock_id: str | None, caller: str, **query: Json) -> None:
    info = {"ID": lock_id, "Who": "anna@laptop", "Operation": "OperationTypeApply"} if lock_id else None
    path, kind = f"/terraform/{name}", f"Terraform {action}"
    if action in ("lock", "unlock"):
        method, path = round.pick((action.upper(), path), ("POST", f"/terraform-{action}/{name}"))
        _call(round, kind, method, path, info, caller, **query)
    elif action == "write":
        state = {"version": 4, "serial": round.random.randrange(100), "padding": "x" * round.pick(0, 5000)}
        _call(round, kind, "POST", path, state, caller, **({"ID": lock_id} if lock_id else {}))
    else:
        _call(round, kind, "GET" if action == "read" else "DELETE", path, None, caller)


def terraform_request(round: Round) -> None:
    action = round.pick("lock", "lock", "unlock", "unlock", "write", "write", "read", "delete")
    holder = round.some(0.4, **{"as": round.pick(*round.holders)}) if action == "lock" else {}
    lock_id = round.pick("run-1", "run-1", "run-2", None)
    _terraform(round, action, f"{round.name}/1", lock_id, round.pick_caller(round.callers.team), **holder)


def terraform_apply(round: Round) -> None:
    """Runs each request of an apply as an outsider, as the holder of the lock and as a rival."""
    name, holder = round.unique_name(), {"as": round.unique_name("holder-")}
    round.call("POST", f"/v1/locks/{name}", holder | {"ttl_ms": None}, round.callers.team)
    for action in ("lock", "write", "read", "unlock", "delete"):
        _terraform(round, action, name, "run-1", round.callers.outsider)
        _terraform(round, action, name, "run-1", round.callers.team, **(holder if action == "lock" else {}))
        _terraform(round, action, name, "run-2", round.callers.limited)

    # The lock of a named holder ends with that holder.
    _terraform(round, "lock", name, "run-3", round.callers.team, **holder)
    round.call("POST", "/v1/holders/release", holder, round.callers.team)
    round.call("GET", f"/v1/locks/terraform/{name}")

    # A large state is stored in parts. Replacing it would leave work for a background task.
    state = json.dumps({"padding": base64.b64encode(round.random.randbytes(100_000)).decode()}).encode()
    path = f"/terraform/{round.unique_name()}"
    round.call("POST", path, state)
    round.call("GET", path)


def lockgate_session(round: Round) -> None:
    """Acquires, renews and releases a lock. No lease remains, because its TTL is always 10 s."""
    base = round.pick(f"/lockgate/{round.name}", f"/werf/{round.name}/locker")
    handles: list[Fields] = []
    with time_limit("the use of a lockgate lock", 8):
        for caller in (round.callers.outsider, round.callers.team, round.pick_caller()):
            body = {"lockName": "build", "opts": {"shared": round.chance(0.5)}} | round.some(0.5, acquirerId="job")
            response = _call(round, "lockgate acquire", "POST", f"{base}/acquire", body, caller)
            if response.is_success and not response.body["err"]:
                handles.append({"lockHandle": response.body["lockHandle"]})

        for handle in handles:
            for action in ("renew-lease", "release"):
                for caller in (round.callers.outsider, round.callers.team):
                    _call(round, f"lockgate {action}", "POST", f"{base}/{action}", handle, caller)
            _call(round, "lockgate renew-lease", "POST", f"{base}/renew-lease", handle, round.callers.team)
    round.call("POST", f"{base}/acquire", b"[]")


def tracker_session(round: Round) -> None:
    # A lookup by id needs the permission for all Tracker locks.
    base, caller = "/api/v1alpha1", round.callers.admin
    body = {"service": round.name, "environment": "production", "who": "pipeline 17"}
    lock_id = _call(round, "Tracker lock", "POST", f"{base}/lock", body, caller).body.get("id")
    _call(round, "Tracker lock", "POST", f"{base}/lock", body, round.pick_caller())

    # The second time, the lock no longer exists.
    for _ in range(2):
        _call(round, "Tracker update", "PUT", f"{base}/lock/{lock_id}", {"event_id": "7"}, caller)
        _call(round, "Tracker get", "GET", f"{base}/lock/{lock_id}", None, caller)
        _call(round, "Tracker unlock", "GET", f"{base}/unlock/{lock_id}", None, caller)
