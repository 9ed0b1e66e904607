"""Measures the CPU time of servers and commands."""

import ctypes
import os
import resource
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
PR_SET_CHILD_SUBREAPER = 36

Work = Callable[[], object]


@dataclass(frozen=True)
class Plan:
    """How long the measurements take."""

    is_quick: bool
    #: A cost is the median of this many rounds.
    rounds: int
    #: A round repeats its work for this long, and at least once.
    round_s: float
    #: The time for work that follows a response, as at the followers.
    settle_s: float
    #: The length of one measurement of the idle use.
    idle_s: float


FULL = Plan(is_quick=False, rounds=3, round_s=0.15, settle_s=0.03, idle_s=0.6)
QUICK = Plan(is_quick=True, rounds=1, round_s=0, settle_s=0, idle_s=0)


def process_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process. /proc has it only in ticks of 10 ms, or without exited threads."""
    clock = ctypes.c_int()
    if error := LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, f"cannot read the CPU time of process {pid}")
    return time.clock_gettime(clock.value)


def commands_cpu_s() -> float:
    """Returns the CPU time of all children that have been waited for, including their own children."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def adopt_orphans() -> None:
    """Makes this process the parent of whatever outlives a command, so that its CPU time can be counted."""
    if LIBC.prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")


def child_pids() -> set[int]:
    return set(map(int, Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()))


class Meter:
    """Reads a clock of CPU seconds, and subtracts what its processes use while they are idle."""

    def __init__(self, plan: Plan, clock: Callable[[], float]) -> None:
        self._plan, self._clock = plan, clock
        self._idle_cores = 0.0

    def busy_s(self) -> float:
        """Returns a reading. Only the difference between two readings has a meaning."""
        return self._clock() - self._idle_cores * time.monotonic()

    def calibrate(self) -> None:
        """Measures the idle use, after the background work of earlier requests has ended."""
        if self._plan.is_quick:
            return
        cores = [self._used_cores()]
        for _ in range(30):
            cores.append(self._used_cores())
            # Background work, such as a snapshot, needs far more than 10 % of a core.
            if cores[-1] < 0.1 and abs(cores[-1] - cores[-2]) < 0.005:
                self._idle_cores = statistics.mean(cores[-2:])
                return
        self._idle_cores = statistics.median(cores)
        print(f"warning: the idle use is unsteady, at about {self._idle_cores:.1%} of a core", file=sys.stderr)

    def _used_cores(self) -> float:
        started_at, before_s = time.monotonic(), self._clock()
        time.sleep(self._plan.idle_s)
        return (self._clock() - before_s) / (time.monotonic() - started_at)

    def cost(self, work: Work, operations: int = 1, prepare: Work | None = None) -> float:
        """Returns the CPU seconds of one of the `operations` of `work`, after a warm-up.

        `prepare` runs before each call of `work`, and is not counted.
        """
        if prepare:
            prepare()
        work()
        time.sleep(self._plan.settle_s)
        return statistics.median(self._round(work, prepare) for _ in range(self._plan.rounds)) / operations

    def once(self, work: Work) -> float:
        """Returns the CPU seconds of one call."""
        before_s = self.busy_s()
        work()
        time.sleep(self._plan.settle_s)
        return self.busy_s() - before_s

    def _round(self, work: Work, prepare: Work | None) -> float:
        # With `prepare`, most of a round is spent waiting for the nodes to settle.
        deadline = time.monotonic() + self._plan.round_s * (3 if prepare else 1)
        calls, used_s = 0, 0.0

        def run_batch() -> None:
            nonlocal calls
            while True:
                work()
                calls += 1
                if prepare or time.monotonic() >= deadline:
                    return

        while calls == 0 or time.monotonic() < deadline:
            if prepare:
                prepare()
                time.sleep(self._plan.settle_s)
            used_s += self.once(run_batch)
        return used_s / calls
