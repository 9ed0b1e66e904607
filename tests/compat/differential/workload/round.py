"""What one round has created, and the sending of one request."""

import random
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeVar

from messages import Fields, Json, Request, Response, Transport
from pair import UNKNOWN_ID, Pair
from side import is_fast_path

from .waits import Waits, is_long_wait

T = TypeVar("T")

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS


class Callers(NamedTuple):
    """Access tokens. All are empty in a cluster without access control."""

    admin: str = ""
    #: May acquire and inspect all locks of the round.
    team: str = ""
    #: Has the identity of `team`, and so its named holders, but may only acquire the locks under
    #: `a/`.
    narrow: str = ""
    #: Has all permissions for the round, and small quotas.
    limited: str = ""
    #: May only inspect.
    viewer: str = ""
    #: Has no permission for the round.
    outsider: str = ""


class Lease(NamedTuple):
    id: str
    lock: str
    access_token: str
    #: Whether other leases can join its grant, so that it must keep the options that they have.
    can_share_grant: bool


class Session(NamedTuple):
    id: str
    access_token: str
    #: The options of all its leases.
    options: Fields


@dataclass
class Round:
    pair: Pair
    random: random.Random
    #: The start of all names of this round, such as `r3`.
    name: str
    callers: Callers = field(default_factory=Callers)

    leases: list[Lease] = field(default_factory=list)
    ended_leases: list[Lease] = field(default_factory=list)
    sessions: list[Session] = field(default_factory=list)
    #: The options of all leases of each holder that runs commands.
    pipelines: dict[str, Fields] = field(default_factory=dict)
    freeze_leases: list[str] = field(default_factory=list)
    plans: list[str] = field(default_factory=list)
    #: Locks with a fencing token that they have had.
    grants: list[tuple[str, int]] = field(default_factory=list)
    #: The requests that have a request id, and their first responses.
    retryable: list[tuple[Request, Response]] = field(default_factory=list)
    _unique_names: int = 0

    def __post_init__(self) -> None:
        self.waits = Waits(self.pair, self._record)
        #: The locks for which random requests compete. The last two belong to other protocols.
        self.locks = [f"{self.name}/{lock}" for lock in ("a/1", "a/2", "a/3", "b/1", "b/2")]
        self.locks += [f"redis/0/{self.name}/1", f"terraform/{self.name}/1"]
        #: Named holders that have only persistent leases.
        self.holders = [f"{self.name} anna", f"{self.name} ben"]

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def pick(self, *choices: T) -> T:
        return self.random.choice(choices)

    def pick_recent(self, items: Sequence[T]) -> T:
        return self.random.choice(items[-6:] if self.chance(0.7) else items)

    def some(self, probability: float, **fields: Json) -> Fields:
        """Returns each of the fields with this probability."""
        return {name: value for name, value in fields.items() if self.chance(probability)}

    def unique_name(self, prefix: str = "a/only-") -> str:
        self._unique_names += 1
        return f"{self.name}/{prefix}{self._unique_names}"

    def request_id(self) -> str:
        return str(uuid.UUID(int=self.random.getrandbits(128), version=4))

    def pick_lock(self) -> str:
        return self.random.choices(self.locks, weights=[8, 3, 1, 4, 1, 1, 1])[0]

    def pick_caller(self, usual: str | None = None) -> str:
        """Returns a random access token or, in most cases, `usual`."""
        if usual is not None and self.chance(0.85):
            return usual
        return self.random.choices(self.callers, weights=[8, 6, 3, 5, 1, 0.5])[0]

    def pick_lease(self) -> Lease:
        """Returns a lease that is probably held, or sometimes one that has ended or never existed."""
        if self.ended_leases and self.chance(0.1):
            return self.pick_recent(self.ended_leases)
        if self.leases and self.chance(0.97):
            return self.random.choice(self.leases)
        return Lease(UNKNOWN_ID, self.pick_lock(), self.callers.team, can_share_grant=False)

    def call(self, method: str, path: str, body: Json = None, caller: str | None = None, **query: Json) -> Response:
        """Sends a request, by default as the administrator."""
        return self.send(Request(method, path, body, query, {}, self.callers.admin if caller is None else caller))

    def send(self, request: Request) -> Response:
        """Sends a request through another gateway than the last one, and waits for its effects."""
        self._check_denial(request)
        self.pair.candidate.switch_gateway(is_read=request.method == "GET" and request.path.startswith("/v1/"))

        if is_long_wait(request):
            response = self.waits.start(replace(request, transport=Transport.STREAMED))
        else:
            request = replace(request, transport=self._pick_transport(request))
            response = self.pair.send(request)

        self._record(request, response)
        if _has_request_id(request) and not any(request.body is sent.body for sent, _ in self.retryable):
            self.retryable.append((request, response))

        has_had_effect = response.is_success or response.problem == "wait-timeout"
        if has_had_effect and _can_affect_waiters(request):
            self.waits.settle(has_queued=response.status == 202)
        return response

    def _check_denial(self, request: Request) -> None:
        """Sends copies without permission first, until the operation of a request has been rejected once."""
        operation = self.pair.api.operation_of(request)
        if self.callers.outsider and operation and not self.pair.tally.rejections[operation]:
            self.pair.candidate.switch_gateway()
            for access_token in (f"oarkey1-{UNKNOWN_ID[:16]}-{UNKNOWN_ID}", self.callers.outsider):
                self.pair.send(replace(request, access_token=access_token))

    def _pick_transport(self, request: Request) -> Transport:
        transports = [Transport.PLAIN, Transport.PLAIN]
        if is_fast_path(request):
            transports.append(Transport.CHUNKED)
            # A multiplexed connection ignores the wait, so the request would not reach the queue.
            if not (isinstance(request.body, dict) and request.body.get("wait_ms")):
                transports += [Transport.BATCHED, Transport.BATCHED]
        if request.method == "POST" and request.path.startswith("/v1/locks") and not request.query:
            transports.append(Transport.STREAMED)
        return self.random.choice(transports)

    def _record(self, request: Request, response: Response) -> None:
        """Remembers the leases and fencing tokens in a response, for later requests."""
        if not response.is_success or request.method != "POST" or not isinstance(response.body, dict):
            return
        if not request.path.startswith("/v1/locks") and not request.path.endswith("/hand-over"):
            return

        can_share_grant = "session_id" in request.body or request.body.get("as") in self.pipelines
        for lease in response.body.get("leases", [response.body]):
            if "lease_id" in lease and all(known.id != lease["lease_id"] for known in self.leases):
                self.leases.append(Lease(lease["lease_id"], lease["lock"], request.access_token, can_share_grant))
            if "token" in lease:
                self.grants.append((lease["lock"], lease["token"]))

    def forget(self, lease: Lease) -> None:
        """Makes later requests prefer other leases."""
        if lease in self.leases:
            self.leases.remove(lease)
            self.ended_leases.append(lease)


def _can_affect_waiters(request: Request) -> bool:
    """Excludes the frequent requests after which `Waits.settle`, which is slow, would find nothing."""
    if request.method == "GET" or "dry_run" in request.query:
        return False
    if request.method == "POST" and request.path.startswith("/v1/locks"):
        return any(name in request.body for name in ("as", "build", "take_over", "wait_ms", "session_id"))
    return not request.path.startswith(("/v1/values", "/v1/fence")) and not request.path.endswith("/renew")


def _has_request_id(request: Request) -> bool:
    if request.query or not isinstance(request.body, dict):
        return False
    return "request_id" in request.body or "Idempotency-Key" in request.headers
