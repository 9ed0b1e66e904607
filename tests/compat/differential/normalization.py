"""Converts a response to the value that is compared, without the parts that random ids decide."""

import json
import re

from messages import Fields, Json, Request, Response

#: The headers that are part of a protocol. The others describe the connection or the node.
COMPARED_HEADERS = ("content-type", "allow", "www-authenticate", "retry-after", "oarlock-token", "event")
#: The resources that the state machine counts. The others are rates, or are counted by each node.
REPLICATED_RESOURCES = ("locks", "sessions", "values", "payload_bytes", "freezes", "scheduled_freezes", "builds")
#: The errors that lockgate clients match exactly. The others are texts for people.
LOCKGATE_ERRORS = ("", "should wait", "lock already leased", "no existing lock lease found")

QUOTA_PATTERN = re.compile(r"quota\b.*?\b(scheduled freezes|freezes|locks|sessions|values|payloads|waiting|streams)\b")


def normalize_http(request: Request, response: Response) -> Fields:
    headers = {name: response.headers[name] for name in COMPARED_HEADERS if name in response.headers}
    normalized: Fields = {"status": response.status, "headers": headers}
    body = response.body

    if not response.is_success or "dry_run" in request.query:
        normalized["exceeded_quota"] = _exceeded_quota(body)
    if response.problem == "deadlock":
        # If there are several cycles, the order of lease ids decides which one is reported.
        return normalized | {"problem": body | {"cycle": [step["owner"] for step in body["cycle"][:1]]}}
    if response.problem:
        return normalized | {"problem": body}
    if request.path == "/v1/metrics":
        # Comments are texts for people, and each cluster has its own times.
        return normalized | {"body": re.sub(r"(?m)^# HELP .*|(?<=} )[\d.]{10,}$", "", body)}
    if isinstance(body, str):
        return normalized | {"body" if response.is_success else "text": body}
    return normalized | {"body": _normalize_body(request, body)}


def normalize_redis(command: list[str], reply: Json) -> Json:
    if isinstance(reply, dict) and "code" in reply:
        return reply | {"exceeded_quota": _exceeded_quota(reply)}
    if command[0] == "PTTL" and reply > 1000:
        return {"remaining_ms": reply}
    return reply


def _exceeded_quota(body: Json) -> str | None:
    """Returns the resource of a quota error, which only the message names."""
    match = QUOTA_PATTERN.search(json.dumps(body).replace("quota-exceeded", ""))
    return match[1] if match else None


def _normalize_body(request: Request, body: Fields) -> Fields:
    path = request.path
    if path.startswith("/v1/holders"):
        # The leases of a holder on one lock are listed in the order of their ids.
        return body | {name: {"unordered": body[name]} for name in ("leases", "waiting", "released") if name in body}
    if path == "/v1/history" and "grants" in body:
        # A session or holder ends its leases in the order of their ids.
        return body | {name: {"unordered": body[name]} for name in ("grants", "freezes")}
    if path == "/v1/whoami" and "usage" in body:
        return body | {"usage": _replicated_usage(body["usage"])}
    if path == "/v1/usage":
        identities = [identity | {"usage": _replicated_usage(identity["usage"])} for identity in body["identities"]]
        return body | {"identities": identities, "limits": _replicated_usage(body["limits"])}

    if "released" in body and "why" in body:
        # The next waiter claims its grant, and thereby extends it, while the node builds this response.
        holders = [holder | {"remaining_ms": None} for holder in body["why"]["holders"]]
        return body | {"why": body["why"] | {"holders": holders}}

    # The order in which leases end also decides which of their locks gets which revision.
    if path == "/v1/overview" or (path == "/v1/locks" and "locks" in body):
        return body | {"locks": [lock | {"revision": None} for lock in body["locks"]]}
    if "token_ceiling" in body:
        return body | {"revision": None}

    if body.get("err", "") not in LOCKGATE_ERRORS:
        return body | {"err": {"text": body["err"]}}
    if body.get("Who") == "-":
        # Terraform prints only the id of a lock, so an error message takes its place.
        return body | {"ID": {"text": body["ID"]}}
    return body


def _replicated_usage(usage: Fields) -> Fields:
    # `rejected` counts the last minute.
    replicated = {name: usage[name] | {"rejected": None} for name in REPLICATED_RESOURCES if name in usage}

    # The size of some payloads depends on a random id. Identities with a quota write none of them.
    if "quota" not in replicated.get("payload_bytes", {}):
        replicated.pop("payload_bytes", None)
    return replicated
