"""Fallbacks for clusters below feature level 7.

The client does not probe versions. It sends the current form of a request, and an older cluster
rejects it without applying anything: an old node with `bad-request`, and a new node in a cluster
with old members with `not-upgraded`. The client then sends the older form, and reports its result.

A current cluster also responds with `bad-request`, if the request is invalid. The older form could
then be granted with another meaning, for example without the holder name. The client therefore
falls back only if the rejection reports a feature level below 7, or none: see
`Request.needs_fallback`.
"""

from __future__ import annotations

from dataclasses import replace

from ._attempt import Reply
from ._call import Call
from ._errors import NotHeld, Refused
from ._nodes import Nodes
from ._requests import LEGACY_WAIT_MAX, AcquireSpec, Request, holder_state
from ._terms import Terms

#: Without ticks, a minimum hold time of this fraction of the period blocks the other starts. The
#: rest allows for a timer that fires early.
_MIN_HOLD_FRACTION = 0.9


async def acquire_request(
    nodes: Nodes, spec: AcquireSpec, wait: float, request_id: str, call: Call
) -> Request:
    """Builds the older form of an acquire.

    It keeps the request id, because a new node may have applied a hedged copy of the current form.
    """
    identity, terms = spec.identity, spec.terms
    if identity.is_inherited:
        holder = identity.holder if await _can_join(nodes, spec, call) else None
        identity = replace(identity, holder=holder, is_inherited=False)
    if spec.tick is not None:
        terms = replace(terms or Terms(), min_hold=spec.tick.period * _MIN_HOLD_FRACTION)
    older = replace(spec, identity=identity, terms=terms, tick=None)
    return older.request(min(wait, LEGACY_WAIT_MAX), request_id)


async def _can_join(nodes: Nodes, spec: AcquireSpec, call: Call) -> bool:
    """Returns whether the named holder holds or waits for one of the locks.

    An inherited name may be sent only in that case. Otherwise all threads of the program would
    share every lock under that name.
    """
    try:
        state = (await nodes.send(holder_state(str(spec.identity.holder)), call)).data
    except NotHeld:
        return False
    locks = {it["lock"] for it in state["leases"] + state["waiting"] if "freeze" not in it}
    return any(claim.name in locks for claim in spec.claims)


async def send(nodes: Nodes, request: Request, call: Call) -> Reply:
    """Sends any request other than an acquire.

    An older cluster does not accept a request id in the renewal or release of a named holder.
    Without the id, such a request is sent at most once.
    """
    try:
        return await nodes.send(request, call)
    except Refused as rejected:
        if not request.needs_fallback(rejected.problem):
            raise
    body = {name: value for name, value in (request.body or {}).items() if name != "request_id"}
    older = replace(request, body=body, idempotent=False, has_fallback=False)
    return await nodes.send(older, call)
