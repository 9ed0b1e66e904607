"""Memory limits that the kernel enforces, in cgroups of version 1 or 2.

All cgroups are created below that of this process, so the limits of its container still apply.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path("/sys/fs/cgroup")
ADVICE = "run the test as root, or with `systemd-run --scope --property Delegate=yes tests/long rewrites`"


class Interface(NamedTuple):
    """The names that differ between the two versions."""

    limit_file: str
    swap_limit_file: str
    usage_file: str
    #: The file with the counter `oom_kill`.
    events_file: str
    anonymous_key: str


V1 = Interface(
    "memory.limit_in_bytes", "memory.memsw.limit_in_bytes", "memory.usage_in_bytes", "memory.oom_control", "rss"
)
V2 = Interface("memory.max", "memory.swap.max", "memory.current", "memory.events", "anon")


class Memory(NamedTuple):
    """The memory of a cgroup, in bytes."""

    #: What the kernel cannot reclaim without swap.
    anonymous: int
    #: The total without the inactive page cache, which is what Kubernetes reports.
    working_set: int
    total: int


class Cgroup:
    """One cgroup with a memory controller."""

    def __init__(self, path: Path, interface: Interface) -> None:
        self._path = path
        self._interface = interface
        #: The words before a command that is to run in this cgroup.
        self.launcher = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(path / "cgroup.procs")]

    @contextlib.contextmanager
    def limited_child(self, name: str, limit_bytes: int) -> Iterator["Cgroup"]:
        """Creates a child that cannot swap. Its processes must have exited at the end of the block."""
        with _child(self._path, name) as path:
            (path / self._interface.limit_file).write_text(str(limit_bytes))

            # Version 1 limits the sum of memory and swap. A kernel that does not count swap has no such file.
            swap_limit = path / self._interface.swap_limit_file
            if swap_limit.exists():
                swap_limit.write_text(str(limit_bytes if self._interface is V1 else 0))
            yield Cgroup(path, self._interface)

    def memory(self) -> Memory:
        counters = self._counters("memory.stat")
        total = int((self._path / self._interface.usage_file).read_text())
        return Memory(counters[self._interface.anonymous_key], total - counters["inactive_file"], total)

    def has_killed(self) -> bool:
        """Whether the kernel has killed a process of this cgroup for lack of memory."""
        return self._counters(self._interface.events_file)["oom_kill"] > 0

    def _counters(self, file: str) -> dict[str, int]:
        lines = (self._path / file).read_text().splitlines()
        return {key: int(value) for key, value in map(str.split, lines)}


@contextlib.contextmanager
def own_cgroup() -> Iterator[Cgroup]:
    """Yields the cgroup of this process, prepared for children with memory limits."""
    memberships = Path("/proc/self/cgroup").read_text()
    with contextlib.ExitStack() as cleanup:
        try:
            if own := re.search(r"(?m)^\d+:memory:/(.*)", memberships):
                path, interface = ROOT / "memory" / own[1], V1
                # A container may have only its own part of the hierarchy mounted.
                if not path.exists():
                    path = ROOT / "memory"
            else:
                path, interface = ROOT / re.findall(r"(?m)^0::/(.*)", memberships)[0], V2
                _enable_memory_controller(path, cleanup)

            cgroup = Cgroup(path, interface)
            with cgroup.limited_child("probe", 1 << 30):
                pass
        except OSError as error:
            raise SystemExit(f"cannot create a cgroup with a memory limit: {error}; {ADVICE}") from error
        yield cgroup


def _enable_memory_controller(path: Path, cleanup: contextlib.ExitStack) -> None:
    """Lets the children of a cgroup of version 2 have memory limits, until the cleanup."""
    controllers = path / "cgroup.subtree_control"
    if "memory" in controllers.read_text().split():
        return

    # Such a cgroup must have no processes itself, so this fails unless the test is its only process.
    leaf = cleanup.enter_context(_child(path, "test"))
    (leaf / "cgroup.procs").write_text(str(os.getpid()))
    cleanup.callback((path / "cgroup.procs").write_text, str(os.getpid()))
    controllers.write_text("+memory")
    cleanup.callback(controllers.write_text, "-memory")


@contextlib.contextmanager
def _child(parent: Path, name: str) -> Iterator[Path]:
    path = parent / f"oarlock-rewrites-{os.getpid()}-{name}"
    path.mkdir()
    try:
        yield path
    finally:
        path.rmdir()
