"""The order of the rounds, and the mix of requests in a random round."""

import random
from collections.abc import Callable, Sequence

from messages import Request, Transport
from pair import Pair, time_limit

from . import access, acquires, batches, foreign, freezes, invalid, leases, lifecycles, reads, redis
from .events import comparing_events
from .rare_cases import RARE_CASES
from .round import Round
from .waits import BLOCKED_LOCK

Step = Callable[[Round], None]

#: A cluster forgets the request id of an ended lease after a minute. A round refers only to its own
#: requests, so it must end before that.
ROUND_LIMIT_S = 55
RANDOM_STEPS_PER_ROUND = 80

#: The steps of a random round, with their weights.
RANDOM_STEPS: dict[Step, float] = {
    acquires.acquire: 40,
    acquires.retry: 8,
    acquires.disconnect: 1.5,
    leases.release: 12,
    leases.renew: 3,
    leases.edit: 2,
    leases.hand_over: 4,
    leases.force_release: 6,
    leases.open_session: 1,
    leases.use_session: 2,
    leases.inspect_holder: 1,
    leases.renew_holder: 2,
    leases.release_holder: 4,
    leases.write_value: 2,
    leases.delete_value: 0.5,
    freezes.create_freeze: 2,
    freezes.edit_freeze: 1,
    freezes.end_freeze: 4,
    freezes.list_freezes: 0.5,
    reads.inspect: 2,
    reads.check_fencing_token: 1,
    reads.list_locks: 1,
    reads.search_locks: 1,
    reads.read_history: 1,
    access.read_usage: 0.5,
    batches.acquire_renew_release: 1,
    redis.single_command: 4,
    redis.pipeline: 1.5,
    redis.transaction: 2,
    foreign.terraform_request: 3,
    foreign.lockgate_session: 0.3,
}

#: Rounds with a fixed list of steps, which cover each kind of request whatever the seed.
OPTIONS: list[Step] = [lifecycles.each_option_alone]
FORMS: list[Step] = [lifecycles.each_form_alone, *[lifecycles.random_combination] * 10]
INVALID: list[Step] = [invalid.invalid_acquires, invalid.invalid_other_requests]
PROTOCOLS: list[Step] = [redis.each_command, foreign.terraform_apply, foreign.lockgate_session, foreign.tracker_session]
ACCESS_AND_BATCHES: list[Step] = [access.manage_tokens, access.manage_identities, *[batches.acquire_renew_release] * 4]
FIXED_ROUNDS = [OPTIONS, FORMS, RARE_CASES, INVALID, PROTOCOLS, ACCESS_AND_BATCHES]

#: The kinds of request that must both succeed and be rejected, besides the operations of the API.
KINDS = [
    *(f"{transport.value} request" for transport in Transport),
    *("retry", "changed retry", "queued acquire", "request in a large batch"),
    *redis.KINDS,
    *foreign.KINDS,
]


class Workload:
    """Runs rounds against a pair of clusters. The requests depend only on the seed and the reference."""

    def __init__(self, pair: Pair, seed: str, has_access_control: bool) -> None:
        self._pair = pair
        self._random = random.Random(seed)
        self._rounds = 0

        pair.send(Request("POST", f"/v1/locks/{BLOCKED_LOCK}", {"owner": "test", "ttl_ms": None}))
        if has_access_control:
            access.turn_on_access_control(pair)

    def run_fixed_round(self, steps: Sequence[Step]) -> None:
        with time_limit("a round", ROUND_LIMIT_S):
            round = self._start_round()
            with comparing_events(round):
                for step in steps:
                    step(round)
                    round.waits.abandon()

    def run_random_round(self, interruption: Callable[[], None] | None = None) -> None:
        """Calls `interruption` halfway, when no request is in progress. It may restart the nodes."""
        with time_limit("a round", ROUND_LIMIT_S):
            round = self._start_round()
            steps = self._random.choices(list(RANDOM_STEPS), list(RANDOM_STEPS.values()), k=RANDOM_STEPS_PER_ROUND)
            if interruption is not None:
                half = len(steps) // 2
                self._run_random_steps(round, steps[:half])
                interruption()
                steps = [reads.read_everything, *[acquires.retry] * 10, *steps[half:]]
            self._run_random_steps(round, steps)

    def _start_round(self) -> Round:
        self._rounds += 1
        for side in self._pair.sides:
            side.close_connections()

        round = Round(self._pair, self._random, f"r{self._rounds}")
        access.create_callers(round)
        return round

    def _run_random_steps(self, round: Round, steps: Sequence[Step]) -> None:
        with comparing_events(round):
            for step in steps:
                step(round)
            reads.read_everything(round)
