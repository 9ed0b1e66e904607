"""Sends each request to both clusters, and compares the responses."""

import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from comparison import Comparator
from corrections import CORRECTIONS
from messages import Json, Request, Response, Transport
from normalization import normalize_http, normalize_redis
from side import Side
from tally import Api, Tally
from testbed import eventually

#: An id that no lease or session has.
UNKNOWN_ID = "0123456789abcdef" * 2
#: A node omits details from some responses, or gives up, if a lookup takes longer than this.
PROMPT_RESPONSE_S = 1.0
#: The number of earlier requests that a failure prints.
TRACE_LENGTH = 12


class DifferenceError(Exception):
    """The candidate behaves differently from the release."""


class DisturbedError(Exception):
    """The host was so slow that a deadline may have passed. The scenario must be run again."""


@contextmanager
def time_limit(what: str, limit_s: float) -> Iterator[None]:
    """Raises `DisturbedError` if the block takes longer, even if it has found a difference."""
    started = time.monotonic()
    try:
        yield
    except DifferenceError as error:
        if time.monotonic() - started > limit_s:
            raise DisturbedError(f"{what} took more than {limit_s} s") from error
        raise
    if time.monotonic() - started > limit_s:
        raise DisturbedError(f"{what} took more than {limit_s} s")


class Pair:
    """The reference cluster, which runs the release, and the candidate cluster.

    The methods return the response of the reference, so the workload never depends on the candidate.
    """

    def __init__(self, reference: Side, candidate: Side, api: Api, is_verbose: bool = False) -> None:
        self.reference = reference
        self.candidate = candidate
        self.sides = (reference, candidate)
        self.api = api
        self.comparator = Comparator(api.field_names)
        candidate.translate = self.comparator.to_candidate

        self.tally = Tally()
        self.corrections = Counter[str]()
        self._is_verbose = is_verbose
        self._trace = deque[str](maxlen=TRACE_LENGTH)

    def send(self, request: Request) -> Response:
        if request.transport is Transport.BATCHED:
            # These renewals change nothing, so the order within the batch does not matter.
            renewal = Request("POST", f"/v1/leases/{UNKNOWN_ID}/renew", access_token=request.access_token)
            return self.send_batch([renewal, request, renewal])[1]

        with self._exchange(str(request)):
            expected, actual = self.send_unchecked(request)
            self.check_http(request, expected, actual)
        return expected

    def send_unchecked(self, request: Request) -> list[Response]:
        """Returns the responses of both clusters, and leaves the comparison to the caller."""
        receivers = [side.send(request) for side in self.sides]
        return [receive() for receive in receivers]

    def send_batch(
        self,
        requests: Sequence[Request],
        is_numbered: bool = False,
        canonicalize: Callable[[list[Response]], list[Response]] = list,
    ) -> list[Response]:
        """`canonicalize` removes whatever depends on the order in which the node ran the requests."""
        with self._exchange("batch of " + ", ".join(map(str, requests))):
            receivers = [side.send_batch(requests, is_numbered) for side in self.sides]
            expected, actual = (canonicalize(receive()) for receive in receivers)
            for exchange in zip(requests, expected, actual, strict=True):
                self.check_http(*exchange)
        return expected

    def send_redis(self, commands: list[list[str]], access_token: str) -> list[Json]:
        with self._exchange(f"Redis {commands!r:.600}"):
            receivers = [side.send_redis(commands, access_token) for side in self.sides]
            expected, actual = (receive() for receive in receivers)
            self.log(f"    {expected!r:.300}")
            self.tally.requests += len(commands)
            self.check(list(map(normalize_redis, commands, expected)), list(map(normalize_redis, commands, actual)))
        return expected

    @contextmanager
    def _exchange(self, description: str) -> Iterator[None]:
        self.log(description)
        started = time.monotonic()
        try:
            yield
        except DifferenceError as error:
            if time.monotonic() - started > PROMPT_RESPONSE_S:
                raise DisturbedError("the responses differ, but one of them was late") from error
            raise

    def wait_until(self, what: str, condition: Callable[[Side], object]) -> None:
        """Polls both clusters for something that happens in the background."""
        self.log(f"wait until {what}")
        for side in self.sides:
            eventually(what, lambda side=side: condition(side), timeout_s=30)  # type: ignore[misc]

    def check_http(self, request: Request, expected: Response, actual: Response) -> None:
        self.log(f"    {expected.status} {expected.problem or expected.body!s:.300}")
        self.tally.requests += 1
        self.tally.count_http(self.api.operation_of(request), request, expected)
        self.check(normalize_http(request, expected), normalize_http(request, actual))

    def check(self, expected: Json, actual: Json, comparator: Comparator | None = None) -> None:
        """Raises `DifferenceError` unless the values are equivalent, or a correction explains them."""
        unexplained = []
        for difference in (comparator or self.comparator).compare(expected, actual):
            correction = next((correction for correction in CORRECTIONS if correction(difference)), None)
            if correction is None:
                unexplained.append(f"  {difference}")
            else:
                self.corrections[correction.__name__] += 1

        if unexplained:
            gateway, leader = self.candidate.gateway, self.candidate.leader
            lines = [f"the responses differ (gateway {gateway.id}, leader {leader.id}):", *unexplained[:10]]
            raise DifferenceError("\n".join([*lines, f"reference: {expected!r:.2500}", f"candidate: {actual!r:.2500}"]))

    def as_admin(self, request: Request) -> Request:
        return replace(request, access_token=self.reference.cluster.admin_token)

    def log(self, line: str) -> None:
        self._trace.append(line)
        if self._is_verbose:
            print(line, flush=True)

    def trace(self) -> str:
        """Returns the latest requests, with the responses of the reference."""
        return "\n".join(self._trace)
