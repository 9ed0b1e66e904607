"""Many requests in one write on a multiplexed connection, which a node combines into one RPC.

A node may run them in any order. The order decides which lock gets which fencing token, and which
request exceeds a quota. All requests of a batch therefore differ only in their locks, the responses
are compared without locks and tokens, and no other part of the workload reads these locks.
"""

from dataclasses import replace

from messages import Fields, Request, Response, Transport

from . import options
from .round import HOUR_MS, Round


def acquire_renew_release(round: Round) -> None:
    caller = round.pick_caller()
    fields: Fields = {"owner": "task", "ttl_ms": HOUR_MS} | options.pick_mode(round)
    fields |= options.pick_options(round, options.LEASE_OPTIONS, 0.2)
    fields |= round.pick({}, {}, {"as": round.unique_name("holder-")}, {"wait_ms": HOUR_MS, "grace_ms": 5000})

    acquires = []
    for _ in range(round.pick(2, 5, 12)):
        path = f"/v1/locks/unwatched/{round.unique_name()}"
        acquires.append(Request("POST", path, fields | {"request_id": round.request_id()}))
    leases = [response.body["lease_id"] for response in _send(round, acquires, caller) if response.is_success]

    for method, suffix in (("POST", "/renew"), ("DELETE", ""), ("POST", "/renew")):
        if leases:
            _send(round, [Request(method, f"/v1/leases/{lease_id}{suffix}") for lease_id in leases], caller)
    round.call("GET", "/v1/whoami", caller=caller)


def _send(round: Round, requests: list[Request], caller: str) -> list[Response]:
    requests = [replace(request, access_token=caller, transport=Transport.BATCHED) for request in requests]
    round.pair.candidate.switch_gateway()
    responses = round.pair.send_batch(requests, round.chance(0.5), _canonicalize)
    for response in responses:
        round.pair.tally.count("request in a large batch", response.is_success)
    return responses


def _canonicalize(responses: list[Response]) -> list[Response]:
    masked = [response._replace(body=response.body | {"lock": None, "token": None}) for response in responses]
    return sorted(masked, key=lambda response: response.status)
