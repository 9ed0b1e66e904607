"""Compares all events that a part of a round has caused, in order."""

from collections.abc import Iterator
from contextlib import contextmanager

from messages import Fields, Json, Request
from side import Side

from .round import Round

#: The events for the end of a lease. One command ends its leases in the order of their ids.
END_EVENTS = {"released", "expired", "forced", "left-queue", "session-closed", "thawed", "abandoned"}


@contextmanager
def comparing_events(round: Round) -> Iterator[None]:
    first = _acquire_marker(round)
    revision = round.call("GET", f"/v1/locks/{first}").body["revision"]
    yield
    round.waits.disconnect_all()
    last = _acquire_marker(round)

    pair = round.pair
    request = pair.as_admin(Request("GET", "/v1/watch", query={"prefix": "", "from_revision": revision}))
    pair.candidate.switch_gateway()
    pair.log(str(request))
    expected, actual = (_read_events(side, request, last) for side in pair.sides)
    pair.tally.count("GET /v1/watch", is_success=True)
    for name in request.query:
        pair.tally.count(f"GET /v1/watch with {name}", is_success=True)

    # One event at a time, so that a failure shows the first that differs.
    for events in zip(expected, actual, strict=False):
        pair.check(*events)


def _acquire_marker(round: Round) -> str:
    # No freeze of the round covers this name.
    lock = f"markers/{round.unique_name()}"
    round.call("POST", f"/v1/locks/{lock}", {"owner": "test", "ttl_ms": None})
    return lock


def _read_events(side: Side, request: Request, last_lock: str) -> list[Json]:
    """Returns the events up to that of `last_lock`. Consecutive ends form one unordered group."""
    stream = side.open_stream(request)
    events: list[Fields] = []
    while (event := stream.receive().body)["lock"] != last_lock:
        # The parts of long values have random names.
        if event["lock"].startswith(("unwatched/", "redis/parts/")) or "%part-" in event["lock"]:
            continue

        event["revision"] = None
        if event["type"] not in END_EVENTS:
            events.append(event)
        elif events and "unordered" in events[-1]:
            events[-1]["unordered"].append(event)
        else:
            events.append({"unordered": [event]})

    stream.close()
    # The last event keeps its revision, which is the number of all events so far.
    return [*events, event]
