"""The five trials. The third and the fourth have two forms each."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from testbed import in_thread

from .host import Host
from .journal import FAILED
from .row import Check, Freed, OnResume, Rival, Violation
from .stage import QUIET_STEPS, Stage

#: How long the cluster is down while a copy starts, in seconds.
OUTAGE_S = 6
#: A resumed holder works "for a moment". These steps take about ten seconds.
LATE_STEPS_MAX = 50


async def two_copies(stage: Stage) -> None:
    """Two copies start at once. The first works for longer than the TTL, except in the short form."""
    await stage.start_copies(2)
    holder = await stage.wait_for_worker()
    if holder is None:
        raise Violation(Check.NO_PROGRESS, "both copies exited without working")
    token = await stage.current_token(holder)
    (rival,) = [host for host in stage.hosts if host is not holder]
    await stage.wait_for_contention(rival)
    if stage.row.rival is Rival.SKIPS_TICK:
        await _expect_skip(stage, rival)

    # A lock that is not renewed expires during this time. Where the page says so, that is no fault.
    outlasts_ttl = not stage.is_short and stage.row.is_renewed
    end = time.monotonic() + (1.2 * stage.row.ttl_s if outlasts_ttl else 0)
    await stage.wait("the TTL has passed", lambda: time.monotonic() > end, stated_s=1.2 * stage.row.ttl_s)
    await stage.wait_for_steps(holder, QUIET_STEPS)
    if await stage.current_token(holder) != token:
        raise Violation(Check.OVERLAP, f"{holder.name} lost its lock while it worked")

    await stage.finish(holder)
    if rival.exit_code is None:
        await stage.finish(await stage.take_over(rival))


async def _expect_skip(stage: Stage, host: Host) -> None:
    """A scheduled job runs once, so every other start in its period must succeed without working."""
    await stage.wait(f"{host.name} exits", lambda: host.exit_code is not None or stage.journal.count(host.name))
    if stage.journal.count(host.name):
        raise Violation(Check.OVERLAP, f"{host.name} ran the scheduled job again")
    if host.exit_code != 0:
        raise Violation(Check.NO_PROGRESS, f"{host.name} exited with {host.exit_code} instead of skipping the job")


async def pause(stage: Stage) -> None:
    """The holder's machine is suspended for longer than the TTL, and resumes."""
    holder, token, standby = await stage.start_holder_and_standby()
    holder.signal_all(signal.SIGSTOP)

    if stage.row.on_resume is OnResume.STILL_HOLDS:
        await asyncio.sleep(1.2 * stage.row.ttl_s)
        holder.signal_all(signal.SIGCONT)
        await stage.wait_for_steps(holder, QUIET_STEPS)
        await stage.finish(holder)
        return

    await stage.wait_until_freed(token, stage.row.after_pause)
    successor = await stage.take_over(standby)
    if stage.row.pause_warning is not None:
        stage.excused = holder
    if stage.row.on_resume is not OnResume.STOPS:
        holder.order("finish")
    successor_token = await stage.current_token(successor)
    steps_before_resume = stage.journal.count(holder.name)
    resumed_at = len(stage.journal.entries())
    holder.signal_all(signal.SIGCONT)

    def has_stopped_working() -> bool:
        latest_copies = [entry.copy for entry in stage.journal.entries()[resumed_at:]][-3 * QUIET_STEPS :]
        return latest_copies == [successor.name] * 3 * QUIET_STEPS

    if not stage.row.is_service:
        await stage.wait(f"{holder.name} exits", lambda: holder.exit_code is not None, Check.OVERLAP)
        if holder.exit_code == 0 and stage.row.on_resume is not OnResume.DOES_NOT_NOTICE:
            raise Violation(Check.FALSE_SUCCESS, f"{holder.name} exited with 0 after it had lost its lock")
    await stage.wait(f"{holder.name} stops working", has_stopped_working, Check.OVERLAP)
    late_steps = stage.journal.count(holder.name) - steps_before_resume
    if late_steps > LATE_STEPS_MAX:
        raise Violation(Check.OVERLAP, f"{holder.name} did {late_steps} steps after it had resumed")

    # The cleanup of the former holder must not have released the lock of its successor.
    if await stage.current_token(successor) != successor_token:
        raise Violation(Check.OVERLAP, f"{successor.name} lost its lock when {holder.name} resumed")
    await stage.finish(successor)


async def sigterm(stage: Stage) -> None:
    """The holder gets SIGTERM, as from a supervisor or a canceled CI job."""
    holder, token, standby = await stage.start_holder_and_standby()
    await stage.send_sigterm(holder)
    await stage.wait_until_freed(token, stage.row.after_sigterm)
    await stage.finish(await stage.take_over(standby))


async def sigkill(stage: Stage) -> None:
    """The holder's process group gets SIGKILL."""
    holder, token, standby = await stage.start_holder_and_standby()
    holder.terminate(signal.SIGKILL, whole_group=True)
    await stage.wait_until_freed(token, stage.row.after_sigkill)
    await stage.finish(await stage.take_over(standby))


async def work_fails(stage: Stage) -> None:
    """The work fails. A service must report that, and survive more failures than it has copies."""
    holder, token, standby = await stage.start_holder_and_standby()
    if not stage.row.is_service:
        holder.order("fail")
        await stage.wait_for_exit(holder)
        await stage.wait_until_freed(token, stage.row.after_failure)
        if stage.row.rival is Rival.SKIPS_TICK:
            await _expect_skip(stage, *await stage.start_copies(1))
        await stage.finish(await stage.take_over(standby))
        return

    worker: Host | None = holder
    for _ in range(3):
        if worker is None:
            break
        await _fail_once(stage, worker)
        worker = await stage.wait_for_worker(stated_s=stage.row.ttl_s)
    if worker is None and any(host.exit_code == 0 for host in stage.hosts):
        raise Violation(Check.FALSE_SUCCESS, "a copy exited with 0 after its work had failed")


async def _fail_once(stage: Stage, worker: Host) -> None:
    failures = stage.journal.count(worker.name, FAILED)
    worker.order("fail")
    await stage.wait(f"the work of {worker.name} fails", lambda: stage.journal.count(worker.name, FAILED) > failures)
    worker.order("")
    await stage.wait(f"{worker.name} logs the failure", lambda: "work failed" in worker.output, Check.FALSE_SUCCESS)


async def acquire_fails(stage: Stage) -> None:
    """The step before the work fails, because the cluster is down. The copy may give up or retry."""
    await in_thread(stage.lab.cluster.kill)
    (first,) = await stage.start_copies(1)
    end = time.monotonic() + OUTAGE_S
    await stage.wait("the outage ends", lambda: first.exit_code is not None or time.monotonic() > end)
    if stage.journal.entries():
        raise Violation(Check.OVERLAP, f"{first.name} worked while no node was running")

    await in_thread(stage.lab.cluster.heal)
    if await stage.wait_for_worker() is not None:
        await stage.finish(first)


async def failover(stage: Stage) -> None:
    """The leader is killed, and then all nodes restart one by one, while the holder works."""
    holder, token, standby = await stage.start_holder_and_standby()
    cluster = stage.lab.cluster
    leader = await in_thread(cluster.leader)
    await in_thread(leader.kill)
    await in_thread(cluster.leader)
    await in_thread(cluster.heal)
    for node in cluster.nodes:
        await in_thread(node.stop)
        await in_thread(cluster.heal)

    if stage.row.failover_warning is not None:
        await stage.wait_for_exit(holder)
        await stage.wait_until_freed(token, Freed.BY_EXPIRY)
        await stage.finish(await stage.take_over(standby))
        return

    await stage.wait_for_steps(holder, QUIET_STEPS)
    if await stage.current_token(holder) != token:
        raise Violation(Check.NO_PROGRESS, f"{holder.name} lost its lock")
    if standby is not None and standby.exit_code is not None:
        raise Violation(Check.NO_PROGRESS, f"{standby.name} stopped waiting, and exited with {standby.exit_code}")
    await stage.finish(holder)
    await stage.finish(await stage.take_over(standby))


@dataclass(frozen=True)
class Trial:
    """One form of one trial."""

    name: str
    run: Callable[[Stage], Awaitable[None]]
    nodes: int = 1


TRIALS = (
    Trial("two-copies", two_copies),
    Trial("pause", pause),
    Trial("sigterm", sigterm),
    Trial("sigkill", sigkill),
    Trial("work-fails", work_fails),
    Trial("acquire-fails", acquire_fails),
    Trial("failover", failover, nodes=3),
)
