"""Clients that compete for one lock through links that delay, stall or cut their connections at random.

A client must stop treating a lock as held before the cluster can grant it to another client.
`just long holders 300` runs these scenarios for 300 seconds. They must end within `SECONDS_MAX` of the runner.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random

from ..checker import hold_intervals
from ..client import Client, LockOptions
from ..clock import now
from ..context import Context, scenario
from ..drivers import HERE, LANGUAGES, ROOT
from ..failure import ConformanceError
from ..proxy import Proxy

SECONDS = float(os.environ.get("OARLOCK_HOLDERS_SECONDS", "20"))
#: On a slow host, a scenario continues after `SECONDS` until it has had this many grants.
GRANTS_MIN = 4
#: The number of clients per library that have faulty links.
FAULTY_CLIENTS = 3
#: The modes of `python/holder.py`.
PYTHON_MODES = ("asyncio", "signals", "forks")
#: The longest wait for the lock, and the longest delay of a link in each direction, in seconds.
WAIT_SECONDS_MAX, DELAY_SECONDS_MAX = 10.0, 0.8
#: The share of the grants whose work outlasts the TTL. The other holders release immediately.
LONG_WORK_CHANCE = 0.25


@dataclass(frozen=True)
class Link:
    """The connections of one client to all nodes. They fail together."""

    endpoints: str
    #: Ends the pause between two faults.
    next_fault: asyncio.Event = field(default_factory=asyncio.Event)


@scenario("holders on faulty links never overlap", on_fake=False, on_command=False)
async def drivers(context: Context) -> None:
    until = now() + SECONDS * 1000
    async with _faulty_links(context, FAULTY_CLIENTS) as links:
        # A client without faults gets the lock as soon as the cluster has expired a lease.
        links.append(Link(context.cluster.endpoints))
        clients = {await context.client(link.endpoints): link for link in links}
        await asyncio.gather(*(_take_turns(context, client, link, until) for client, link in clients.items()))


async def _take_turns(context: Context, client: Client, link: Link, until: float) -> None:
    random = Random(context.random.random())
    while now() < until or sum(map(len, map(hold_intervals, context.locks))) < GRANTS_MIN:
        wait = min(max((until - now()) / 1000, 1), WAIT_SECONDS_MAX)
        lock = client.lock(context.name(), options=LockOptions(context.ttl, wait=wait))
        if (await lock.next("held", "refused")).kind == "held":
            # An overlap needs work that outlasts the TTL, and a fault at the same time.
            if random.random() < LONG_WORK_CHANCE:
                link.next_fault.set()
                await asyncio.sleep(1.5 * context.ttl)
            lock.request_release()
            if (await lock.next("released", "gone", "lost")).kind == "lost":
                await lock.next("gone")


@scenario("holders on faulty links never overlap in asyncio, signals or forks", on_fake=False, languages=["python"])
async def python_programs(context: Context) -> None:
    intervals: list[tuple[int, ...]] = []
    async with _faulty_links(context, len(PYTHON_MODES)) as links:
        programs = [*zip(PYTHON_MODES, links, strict=True), ("asyncio", Link(context.cluster.endpoints))]
        while len(intervals) < GRANTS_MIN:
            reports = await asyncio.gather(*(_run_holder(context, mode, link.endpoints) for mode, link in programs))
            intervals += [interval for report in reports for interval in report]
    for (_, end, token), (start, _, next_token) in pairwise(sorted(intervals)):
        if end > start or token >= next_token:
            raise ConformanceError(f"token {token} was held until {end}, and token {next_token} from {start}")
    await context.until_free(context.name())


async def _run_holder(context: Context, mode: str, endpoints: str) -> list[tuple[int, ...]]:
    """Runs `holder.py`, and returns the start, the end and the token of each hold."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("OARLOCK_")}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, HERE / "python/holder.py"),
        *(mode, endpoints, context.name(), str(context.ttl), str(now() / 1000 + SECONDS)),
        cwd=ROOT,
        env={**inherited, **LANGUAGES["python"].variables},
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        output = (await process.communicate())[0].decode()
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    if process.returncode:
        raise ConformanceError(f"`holder.py {mode}` exited with code {process.returncode}:\n{output}")
    return [tuple(map(int, line.split())) for line in output.splitlines()]


@contextlib.asynccontextmanager
async def _faulty_links(context: Context, clients: int) -> AsyncIterator[list[Link]]:
    """Yields a link for each client, and injects faults until the block ends."""
    links, faults = [], []
    for _ in range(clients):
        proxies = dict([await context.proxy(node.port) for node in context.cluster.nodes])
        links.append(Link(",".join(proxies.values())))
        faults.append(asyncio.ensure_future(_inject_faults(context, links[-1], list(proxies))))
    try:
        yield links
    finally:
        for task in faults:
            task.cancel()


async def _inject_faults(context: Context, link: Link, proxies: list[Proxy]) -> None:
    random = Random(context.random.random())
    while True:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(link.next_fault.wait(), random.uniform(0, 4 * context.ttl))
        link.next_fault.clear()
        fault, delay = random.choice(["delay", "stall", "cut"]), random.uniform(0, DELAY_SECONDS_MAX)
        for proxy in proxies:
            if fault == "delay":
                proxy.delay = proxy.request_delay = delay
            elif fault == "stall":
                proxy.stall()
            else:
                proxy.cut()
        try:
            await asyncio.sleep(random.uniform(0.5, 2) * context.ttl)
        finally:
            for proxy in proxies:
                proxy.heal()
