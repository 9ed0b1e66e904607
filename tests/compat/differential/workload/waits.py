"""Requests that stay in a queue while the workload sends others."""

from collections.abc import Callable
from typing import NamedTuple

from connections import HttpConnection
from messages import Json, Request, Response
from pair import DifferenceError, Pair
from side import Side

#: The longest grace period, so that a disconnected waiter stays for the whole scenario.
GRACE_MS = 300_000
#: A lock that is held from the start of a scenario, for `Waits.settle`.
BLOCKED_LOCK = "unwatched/blocked"


def is_long_wait(request: Request) -> bool:
    """Whether the request is an acquire that may stay in the queue."""
    if request.query or not isinstance(request.body, dict):
        return False
    wait_ms = request.body.get("wait_ms")
    return isinstance(wait_ms, int) and wait_ms > 1


class Wait(NamedTuple):
    """A queued acquire, with its event stream and one of its lease ids at each cluster."""

    request: Request
    streams: list[HttpConnection]
    lease_ids: list[str]


class Waits:
    """The queued acquires of a round. `on_result` receives the result of each."""

    def __init__(self, pair: Pair, on_result: Callable[[Request, Response], None]) -> None:
        self.pending: list[Wait] = []
        self._pair = pair
        self._on_result = on_result
        #: Also true for waiters without a connection.
        self._may_have_waiters = False

    def start(self, request: Request, is_retry: bool = False) -> Response:
        """Sends an acquire, and returns its result or the event that reports it as queued."""
        self._pair.log(str(request))
        streams = [side.open_stream(request) for side in self._pair.sides]
        expected, actual = (stream.receive() for stream in streams)
        if any(response.headers.get("event") != "queued" for response in (expected, actual)):
            for stream in streams:
                stream.close()
            self._pair.check_http(request, expected, actual)
            return expected

        is_retry |= any(wait.request.body is request.body for wait in self.pending)
        self.pending.append(Wait(request, streams, [expected.body["lease_id"], actual.body["lease_id"]]))
        self._may_have_waiters = True
        if "locks" in request.body or is_retry:
            # Any of the locks may be reported first, and a retry may get an outdated position.
            return Response(200, {}, {})
        self._pair.check_http(request, _without_explanation(expected), _without_explanation(actual))
        return expected

    def resume(self, request: Request) -> None:
        """Retries a wait after a disconnect."""
        self._pair.candidate.switch_gateway()
        self._on_result(request, self.start(request, is_retry=True))
        self.settle()

    def settle(self, has_queued: bool = False) -> None:
        """Waits until the last write has had all its effects, and compares the waits that it ended."""
        self._may_have_waiters |= has_queued
        if not self._may_have_waiters:
            return

        # The leader leaves some grants to its next `Advance`, for example after a freeze has ended.
        # Only an `Advance` can time out this wait.
        body = {"owner": "test", "ttl_ms": None, "wait_ms": 1}
        request = self._pair.as_admin(Request("POST", f"/v1/locks/{BLOCKED_LOCK}", body))
        self._pair.check(["wait-timeout"] * 2, [response.problem for response in self._pair.send_unchecked(request)])

        for wait in list(self.pending):
            is_waiting = [self._waiting_lease(side, wait) is not None for side in self._pair.sides]
            if is_waiting[0] != is_waiting[1]:
                raise DifferenceError(f"only one cluster still has this request in its queue: {wait.request}")
            if not is_waiting[0]:
                self._finish(wait)

    def _finish(self, wait: Wait) -> None:
        self.pending.remove(wait)
        self._pair.log(f"result of {wait.request}")
        expected, actual = (stream.receive_result() for stream in wait.streams)
        for stream in wait.streams:
            stream.close()

        self._pair.check_http(wait.request, _without_explanation(expected), _without_explanation(actual))
        self._pair.tally.count("queued acquire", expected.is_success)
        self._on_result(wait.request, expected)

    def _waiting_lease(self, side: Side, wait: Wait) -> Json:
        """Returns the lease of a wait, or `None` if it has left the queue."""
        lease_id = wait.lease_ids[self._pair.sides.index(side)]
        lease = side.send(self._pair.as_admin(Request("GET", f"/v1/leases/{lease_id}")))().body
        return lease if lease.get("state") == "waiting" else None

    def disconnect(self, wait: Wait) -> None:
        """Cancels a wait. If it were only disconnected, it would leave the two queues at different steps."""
        self._pair.log(f"cancel {wait.request}")
        self._pair.candidate.switch_gateway()
        for side, lease_id in zip(self._pair.sides, wait.lease_ids, strict=True):
            side.send(self._pair.as_admin(Request("DELETE", f"/v1/leases/{lease_id}")))()
        self.settle()
        assert wait not in self.pending, f"a canceled request is still queued: {wait.request}"

    def disconnect_all(self) -> None:
        while self.pending:
            self.disconnect(self.pending[0])

    def abandon(self) -> None:
        """Disconnects all waiters, whose locks no later request of the round will touch."""
        self.disconnect_all()
        self._may_have_waiters = False


def _without_explanation(response: Response) -> Response:
    """Removes `why`, which shows the lock at some time while the request was having its effects."""
    if not isinstance(response.body, dict):
        return response
    return response._replace(body={name: value for name, value in response.body.items() if name != "why"})
