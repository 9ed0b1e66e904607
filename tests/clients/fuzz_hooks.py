"""Steers the fuzzer: waits stay short, and about half of the requests refer to existing locks,
leases and sessions.

Values that violate the OpenAPI document are left unchanged.
"""

import re
import zlib

import schemathesis

LOCKS = ["a", "b/c", "d"]
NAME = re.compile(r"[^/\x00-\x1f\x7f-\x9f]+(/[^/\x00-\x1f\x7f-\x9f]+)*")
ID = re.compile(r"[0-9a-f]{32}")
WAIT_MS_MAX = 3_660 * 86_400_000
FREEZE_MS_MIN = 1000
seen = {"lease": [], "session": []}


def chosen(text, among):
    """Deterministically replaces about half of all strings with one of the known values."""
    roll = zlib.crc32(text.encode("utf-8", "surrogatepass"))
    return among[roll // 2 % len(among)] if roll % 2 and among else text


@schemathesis.hook
def map_path_parameters(context, path_parameters):
    if not isinstance(path_parameters, dict):
        return path_parameters
    name, id = path_parameters.get("name"), path_parameters.get("id")
    if isinstance(name, str) and NAME.fullmatch(name) and not {".", ".."} & set(name.split("/")):
        path_parameters["name"] = chosen(name, LOCKS)
    if isinstance(id, str) and ID.fullmatch(id):
        kind = "session" if "/sessions/" in context.operation.path else "lease"
        path_parameters["id"] = chosen(id, seen[kind])
    return path_parameters


@schemathesis.hook
def map_body(context, body):
    if not isinstance(body, dict):
        return body
    wait = body.get("wait_ms")
    if isinstance(wait, int) and not isinstance(wait, bool) and 0 <= wait <= WAIT_MS_MAX:
        body["wait_ms"] = min(wait, 50)
    for field in ("lease", "session"):
        id = body.get(field + "_id")
        if isinstance(id, str) and ID.fullmatch(id):
            body[field + "_id"] = chosen(id, seen[field])
    if context.operation.path == "/v1/freezes" and (for_ms := body.get("for_ms", 0)) != 0:
        # A long freeze would block the locks for all later requests.
        is_valid = for_ms is None or (type(for_ms) is int and for_ms > FREEZE_MS_MIN)
        body["for_ms"] = FREEZE_MS_MIN if is_valid else for_ms
    if context.operation.method.upper() == "POST" and "/locks" in context.operation.path:
        drop_conflicts(body)
    return body


def drop_conflicts(body):
    """Drops fields that are valid alone but conflict with others, so that more requests are
    granted.
    """
    ttl_ms = body.get("ttl_ms")
    is_lasting = isinstance(ttl_ms, int) and 100 <= ttl_ms <= 86_400_000
    if is_lasting and isinstance(body.get("session_id"), str):
        del body["ttl_ms"]
    if body.get("mode") == "permits":
        body.setdefault("limit", 5)
    else:
        for field in ("permits", "limit"):
            if isinstance(body.get(field), int) and 1 <= body[field] <= 100_000:
                del body[field]


@schemathesis.hook
def after_call(context, case, response):
    try:
        body = response.json()
    except ValueError:
        return
    for field in ("lease", "session"):
        id = body.get(field + "_id") if isinstance(body, dict) else None
        if isinstance(id, str) and ID.fullmatch(id):
            seen[field] = [id] + seen[field][:7]
