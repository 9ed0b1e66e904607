"""Shows that the test detects differences, by injecting them between two nodes of the release."""

from collections.abc import Callable
from dataclasses import replace

import replicas
from comparison import Comparator
from messages import Fields, Request, Response
from pair import DifferenceError
from scenarios import Run
from side import Side
from tally import Tally
from workload import lifecycles
from workload.plan import KINDS

#: Pairs of responses that must count as different.
DIFFERENT: list[tuple[Fields, Fields]] = [
    ({"token": 7}, {"token": 8}),
    ({"token": 7}, {}),
    ({"held": True}, {"held": 1}),
    ({"detail": "text"}, {}),
    ({}, {"how": "released"}),
    ({"metadata": {}}, {"metadata": {"unheard_of": "1"}}),
    ({"remaining_ms": 600_000}, {"remaining_ms": 900_000}),
    ({"remaining_ms": 600_000}, {"remaining_ms": None}),
    ({"waiters": ["anna", "ben"]}, {"waiters": ["ben", "anna"]}),
    ({"waiter_ids": ["a" * 16, "a" * 16]}, {"waiter_ids": ["b" * 16, "c" * 16]}),
    ({"waiter_ids": ["a" * 16, "b" * 16]}, {"waiter_ids": ["c" * 16, "c" * 16]}),
]


def check_detection(run: Run) -> None:
    pair = run.start_pair([run.released])
    for expected, actual in DIFFERENT:
        differences = list(Comparator(pair.api.field_names).compare(expected, actual))
        assert differences, f"the comparison treats {expected} and {actual} as equal"
    assert Tally().gaps(pair.api, KINDS), "a run without requests would pass"

    before = replicas.take_snapshots(pair.reference)
    workload = run.start_workload(pair, has_access_control=False)
    _expect_difference("a changed row", lambda: replicas.check_equal(before + replicas.take_snapshots(pair.reference)))

    # This changes no response to the acquire itself.
    _drop_field(pair.candidate, "min_hold_ms")
    _expect_difference("a lost option", lambda: workload.run_fixed_round([lifecycles.each_option_alone]))


def _drop_field(side: Side, name: str) -> None:
    """Makes a cluster behave as if it ignored one field of all requests that are not batched."""
    send = side.send

    def send_without_field(request: Request) -> Callable[[], Response]:
        if isinstance(request.body, dict):
            request = replace(request, body={key: value for key, value in request.body.items() if key != name})
        return send(request)

    side.send = send_without_field  # type: ignore[method-assign]


def _expect_difference(what: str, check: Callable[[], None]) -> None:
    try:
        check()
    except DifferenceError:
        return
    raise AssertionError(f"the test did not detect {what}")
