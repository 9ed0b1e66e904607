"""Runs the scenarios against all drivers concurrently, and reports the failures."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from testbed import ONE_THREAD, STABLE_TIMEOUTS, Cluster, in_thread

from .checker import check_history
from .clock import StallMonitor
from .context import FAKE, MOCK, PRIVATE, SECURE, SHARED, Context, FaultBarrier, Scenario
from .drivers import Driver
from .failure import ConformanceError, TimingError, UnsupportedHostError
from .fake_cluster import FakeCluster
from .name_server import HOST_NAMES
from .secure_cluster import SecureCluster

#: The TTLs in seconds for locks that are lost or renewed: for the first attempt, and for the
#: retries after a failure that a slow host may have caused.
TTLS = (4.0, 12.0, 36.0)
#: Timeout of a scenario, in seconds. The longest takes 40 s on an idle host.
SECONDS_MAX = 900.0
#: Maximum number of concurrent runs without node faults. Runs with a fault wait for each other, so
#: they cannot be limited.
RUNS_MAX = 8
#: Maximum number of concurrent clusters. More would saturate two cores by themselves.
CLUSTERS_MAX = 3
#: A client sends a second copy of a request that has had no response for 3 s, and waits 2 s for its
#: token file. On mock nodes, a slow host cannot explain a failure that comes sooner than this.
MOCK_STALL_SECONDS = 2.0
#: The number of recent log lines in a failure report.
LINES = 30


@dataclass(eq=False)
class Outcome:
    """The results of one scenario for all drivers."""

    scenario: Scenario
    #: The drivers that have not finished the scenario.
    left: set[str]
    began: float = field(default_factory=time.monotonic)
    #: The failure reports, by driver name.
    failed: dict[str, str] = field(default_factory=dict)
    #: The reason why the scenario cannot run on this host, or an empty string.
    skipped: str = ""

    def finish(self, driver: Driver, failure: str | None) -> None:
        """Records the result of one driver, and prints the summary after the last one."""
        self.left.discard(driver.name)
        if failure is not None:
            self.failed[driver.name] = failure
        if not self.left:
            seconds = time.monotonic() - self.began
            names = f": {', '.join(sorted(self.failed))}" if self.failed else ""
            word = "FAILED" if self.failed else "SKIP" if self.skipped else "ok"
            print(f"{word:6} {seconds:4.0f} s  {self.scenario.title}{names}", flush=True)
            for name, why in sorted(self.failed.items()):
                print(f"\n{name}: {why}\n", flush=True)


@dataclass(frozen=True, eq=False)
class Job:
    """A scenario for one driver."""

    outcome: Outcome
    driver: Driver


class Runner:
    """Runs scenarios with one seed. With `on_fakes`, each driver runs against its own fake."""

    def __init__(self, seed: int, on_fakes: bool) -> None:
        self._on_fakes = on_fakes
        self._seed = seed
        self._stalls = StallMonitor()
        self._slots = asyncio.Semaphore(RUNS_MAX)
        self._clusters = asyncio.Semaphore(CLUSTERS_MAX)

    async def run(self, scenarios: Iterable[Scenario], drivers: Sequence[Driver]) -> list[Outcome]:
        """Runs all scenarios, and returns those that failed or were skipped."""
        outcomes = [Outcome(one, {driver.name for driver in drivers if one.applies_to(driver)}) for one in scenarios]
        jobs = [Job(outcome, driver) for outcome in outcomes for driver in drivers if driver.name in outcome.left]
        monitoring = asyncio.ensure_future(self._stalls.run())
        try:
            for ttl in TTLS:
                groups: defaultdict[str, list[Job]] = defaultdict(list)
                for job in jobs:
                    groups[job.driver.name if self._on_fakes else job.outcome.scenario.cluster].append(job)
                works = (self._run_group(kind, group, ttl) for kind, group in groups.items())
                jobs = [job for again in await asyncio.gather(*works) for job in again]
        finally:
            monitoring.cancel()
        return [outcome for outcome in outcomes if outcome.failed or outcome.skipped]

    async def _run_group(self, kind: str, jobs: Sequence[Job], ttl: float) -> list[Job]:
        """Runs scenarios on one cluster, and returns those that should be retried with a longer
        TTL.
        """
        async with self._clusters:
            with await in_thread(self._create_cluster, kind, jobs[0].driver) as cluster:
                if cluster.nodes:
                    await in_thread(cluster.start)
                return await self._run_on(cluster, kind, jobs, ttl)

    def _create_cluster(self, kind: str, driver: Driver) -> Cluster:
        if self._on_fakes:
            return FakeCluster(driver)
        if kind == MOCK:
            return Cluster(size=0, program="")
        if kind == PRIVATE:
            return Cluster(size=0)
        if kind == SECURE:
            return SecureCluster()
        if kind == SHARED:
            return Cluster(ONE_THREAD | STABLE_TIMEOUTS | {"api_names": list(HOST_NAMES)})
        return Cluster(ONE_THREAD)

    async def _run_on(self, cluster: Cluster, kind: str, jobs: Sequence[Job], ttl: float) -> list[Job]:
        barrier, seed = FaultBarrier(len(jobs)), f"{self._seed} {kind}"
        contexts = [Context(job.driver, cluster, barrier, seed, ttl) for job in jobs]
        pairs = zip(jobs, contexts, strict=True)
        is_last = ttl == TTLS[-1]
        ended = await asyncio.gather(*(self._run_job(job, context, contexts, is_last) for job, context in pairs))
        return [job for job, is_over in zip(jobs, ended, strict=True) if not is_over]

    async def _run_job(self, job: Job, context: Context, contexts: Sequence[Context], is_last: bool) -> bool:
        """Runs a scenario for one driver. Returns false if it should be retried."""
        scenario = job.outcome.scenario
        failure = None
        try:
            is_limited = scenario.cluster in (SHARED, SECURE, MOCK, PRIVATE, FAKE)
            async with self._slots if is_limited else contextlib.nullcontext():
                failed = await self._try(scenario, context, contexts)
        except UnsupportedHostError as error:
            failed, job.outcome.skipped = None, str(error)
        if failed is not None:
            if isinstance(failed, TimingError) and not is_last:
                print(f"retrying `{scenario.title}`: {failed}", flush=True)
                return False
            failure = f"{failed}\n{_last_lines(context)}"
        job.outcome.finish(job.driver, failure)
        return True

    async def _try(self, scenario: Scenario, context: Context, contexts: Sequence[Context]) -> ConformanceError | None:
        """Runs and checks a scenario, and returns its failure, if any."""
        try:
            async with asyncio.timeout(SECONDS_MAX):
                if scenario.cluster == MOCK:
                    return await _try_on_mocks(scenario, context)
                if scenario.cluster == PRIVATE:
                    context.cluster = await context.start_cluster()
                await scenario.act(context)
                await context.end()
            # Multiple drivers may use the same lock. The last one to finish checks the events of
            # all.
            names = {name for lock in context.locks for name in lock.names}
            locks = (lock for other in contexts for lock in other.locks)
            check_history((lock for lock in locks if names.intersection(lock.names)), self._stalls)
        except ConformanceError as failed:
            return failed
        except TimeoutError as error:
            return ConformanceError(str(error) or f"the scenario did not end within {SECONDS_MAX:g} s")
        finally:
            await context.clean_up()
        return None


async def _try_on_mocks(scenario: Scenario, context: Context) -> ConformanceError | None:
    """Runs a scenario and returns its failure, if any. Mock nodes have no locks to check afterwards."""
    began = time.monotonic()
    try:
        await scenario.act(context)
    except ConformanceError as failed:
        return failed if time.monotonic() - began < MOCK_STALL_SECONDS else TimingError(str(failed))
    return None


def _last_lines(context: Context) -> str:
    """Returns the recent log lines of the drivers and the nodes."""
    output = sorted(line for client in context.clients for line in client.lines)[-LINES:]
    found = ["  the drivers, with milliseconds since boot:", *(f"    {line}" for line in output)]
    return "\n".join([*found, context.node_logs])
