"""The mistakes of the noisy team, and the process that makes them."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import functools
import json
import multiprocessing
import os
import random
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from multiprocessing.sharedctypes import Synchronized

from connection import CONNECTION_ERRORS, Connection
from teams import Team

#: Limits of one load process, in case nothing stops it.
STEPS_MAX = 5_000_000
DURATION_MAX_S = 300

#: Makes a mistake once. The number is unique within the load.
Step = Callable[[Team, Connection, int], Awaitable[object]]


@dataclass(frozen=True)
class Size:
    """The size of a load."""

    #: The number of concurrent clients.
    clients: int
    #: The number of steps after which the measurement starts.
    steps: int


@dataclass(frozen=True)
class Mistake:
    """A mistake, and the resource under which `oarlock usage` must show it."""

    name: str
    resource: str
    connect: Callable[[Team], Connection]
    step: Step
    full: Size
    quick: Size
    #: Whether each step leaves a new connection open. Such a load is idle during the measurement,
    #: while any other load continues.
    leaks: bool = False


async def _runaway_script(team: Team, redis: Connection, _number: int) -> None:
    await redis.redis("EVAL", "while redis.call('exists', KEYS[1]) == 0 do end", "1", f"{team.name}:never")


async def _cjson_loop(team: Team, redis: Connection, _number: int) -> None:
    script = "local t = {} for i = 1, 500 do t[i] = {id = i} end while true do cjson.decode(cjson.encode(t)) end"
    await redis.redis("EVAL", script, "1", f"{team.name}:json")


#: Searches that take seconds in Lua's own string library: a script and its arguments.
_SLOW_SEARCHES = [
    ("return string.find(ARGV[1], '%b()')", "(" * 60_000),
    ("return string.find(ARGV[1], ARGV[2])", "a" * 20_000, "a" * 10_000 + ".b"),
    ("return string.find(ARGV[1], ARGV[2], 1, true)", "a" * 400_000, "a" * 200_000 + "b"),
]


async def _slow_search(_team: Team, redis: Connection, number: int) -> None:
    script, *arguments = _SLOW_SEARCHES[number % len(_SLOW_SEARCHES)]
    await redis.redis("EVAL", script, "0", *arguments)


async def _http_read(team: Team, http: Connection, _number: int) -> None:
    await http.http("GET", f"/v1/locks/{team.name}/status")


async def _redis_read(team: Team, redis: Connection, _number: int) -> None:
    await redis.redis("EXISTS", f"{team.name}:status")


@functools.cache
def terraform_state(size: int) -> bytes:
    """Returns a state that is still about `size` bytes long after compression."""
    noise = base64.b64encode(random.Random(size).randbytes(size)).decode()
    return json.dumps({"version": 4, "serial": 1, "outputs": {"noise": {"value": noise}}}).encode()


async def _rejected_state(team: Team, http: Connection, _number: int) -> None:
    await http.http("POST", f"/terraform/{team.name}/state?ID=lost", terraform_state(1_000_000))


async def _retry(team: Team, http: Connection, _number: int) -> None:
    await http.http("POST", f"/v1/locks/{team.name}/held", {"owner": "loop", "ttl_ms": 600_000})


async def _unique_build(team: Team, http: Connection, number: int) -> None:
    body = {"owner": "job", "ttl_ms": 60_000, "build": 1}
    lease = (await http.http("POST", f"/v1/locks/{team.name}/job-{number}", body)).json()
    await http.http("DELETE", f"/v1/leases/{lease['lease_id']}")


async def _watch(team: Team, http: Connection, number: int) -> None:
    await http.http("GET", f"/v1/watch?prefix={team.name}/{number % 100}/")


async def _subscribe(team: Team, redis: Connection, number: int) -> None:
    name = f"{team.name}:{number}"
    commands = [("SUBSCRIBE", name), ("PSUBSCRIBE", f"{name}:*"), ("BLPOP", name, "0")]
    await redis.redis(*commands[number % 3], blocks=number % 3 == 2)


async def _freeze(team: Team, http: Connection, number: int) -> None:
    await http.http("POST", "/v1/freezes", {"name": f"{team.name}/{number}/", "owner": "job", "for_ms": 3_600_000})


def scheduled_freeze(name: str) -> dict[str, str]:
    """Returns the request for a freeze that starts long after the benchmark."""
    return {"name": name, "owner": "job", "from": "2035-12-24T00:00:00Z", "until": "2035-12-27T00:00:00Z"}


async def _schedule(team: Team, http: Connection, number: int) -> None:
    await http.http("POST", "/v1/freezes", scheduled_freeze(f"{team.name}/{number}/"))


# The full sizes exceed the limit that the mistake would exhaust: 10,000 connections, 256 MiB of
# payloads, 100,000 stored builds, and 1,000 freezes. The freezes come last, because they remain.
MISTAKES = [
    Mistake("runaway-scripts", "cpu_ms_per_second", Team.redis, _runaway_script, Size(100, 100), Size(8, 8)),
    Mistake("cjson-loop", "cpu_ms_per_second", Team.redis, _cjson_loop, Size(100, 100), Size(8, 8)),
    Mistake("slow-searches", "cpu_ms_per_second", Team.redis, _slow_search, Size(100, 100), Size(8, 8)),
    Mistake("http-leak", "connections", Team.http, _http_read, Size(16, 10_500), Size(8, 350), leaks=True),
    Mistake("redis-leak", "connections", Team.redis, _redis_read, Size(16, 10_500), Size(8, 350), leaks=True),
    Mistake("rejected-states", "requests_per_second", Team.http, _rejected_state, Size(4, 300), Size(2, 100)),
    Mistake("retry-loop", "requests_per_second", Team.http, _retry, Size(16, 5_000), Size(8, 300)),
    Mistake("unique-builds", "builds", Team.http, _unique_build, Size(32, 101_000), Size(8, 100)),
    Mistake("idle-watchers", "streams", Team.http, _watch, Size(16, 5_000), Size(8, 200), leaks=True),
    Mistake("idle-subscribers", "streams", Team.redis, _subscribe, Size(16, 3_000), Size(8, 200), leaks=True),
    Mistake("freezes", "freezes", Team.http, _freeze, Size(4, 1_100), Size(4, 50)),
    Mistake("scheduled-freezes", "scheduled_freezes", Team.http, _schedule, Size(4, 1_100), Size(4, 50)),
]


async def _make(mistake: Mistake, team: Team, size: Size, steps: Synchronized[int]) -> None:
    numbers = iter(range(size.steps if mistake.leaks else STEPS_MAX))
    leaked = []

    async def client() -> None:
        connection = mistake.connect(team)
        for number in numbers:
            # The node may reject or disconnect the noisy team.
            with contextlib.suppress(*CONNECTION_ERRORS):
                await mistake.step(team, connection, number)
            steps.value += 1
            if mistake.leaks:
                leaked.append(connection)
                connection = mistake.connect(team)

    async def exit_with_parent() -> None:
        parent = multiprocessing.parent_process()
        for _ in range(DURATION_MAX_S):
            if parent is None or not parent.is_alive():
                break
            await asyncio.sleep(1)
        raise SystemExit(1)

    await asyncio.gather(exit_with_parent(), *(client() for _ in range(size.clients)))


def _run(mistake: Mistake, team: Team, size: Size, steps: Synchronized[int]) -> None:
    # A real client has its own host, and takes no CPU time from the nodes.
    os.nice(19)
    asyncio.run(_make(mistake, team, size, steps))


@contextlib.contextmanager
def load(mistake: Mistake, team: Team, size: Size) -> Iterator[Callable[[], int]]:
    """Makes a mistake in another process. Yields a function that returns the number of steps so far."""
    context = multiprocessing.get_context("spawn")
    steps = context.Value("q", 0)
    process = context.Process(target=_run, args=(mistake, team, size, steps), daemon=True)

    def count() -> int:
        if not process.is_alive():
            raise RuntimeError(f"the load process of {mistake.name} has exited")
        return int(steps.value)

    process.start()
    try:
        yield count
    finally:
        process.kill()
        process.join()
