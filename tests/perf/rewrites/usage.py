"""The memory and disk usage of the nodes: how it is sampled, and how much is allowed."""

import contextlib
import os
import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import NamedTuple

from cgroups import Cgroup
from testbed import Node

MIB = 1024 * 1024

#: The recommended memory of the size "Small", which the kernel enforces for each node.
MEMORY_LIMIT_BYTES = 512 * MIB

#: Usage has leveled off if the peak of the second round is at most this factor times that of the first,
#: plus a constant. Usage that is proportional to the writes doubles. The constants allow for a snapshot
#: or a compaction that coincides with a fault in only one round.
GROWTH_FACTOR_MAX = 1.2
MEMORY_NOISE_BYTES = 32 * MIB
DISK_NOISE_BYTES = 64 * MIB

#: A shorter peak can go unreported, but the kernel still enforces the limit.
MEMORY_INTERVAL_S = 0.1
#: Listing the files costs more than reading the counters of a cgroup.
MEMORY_SAMPLES_PER_DISK_SAMPLE = 3


class LiveData(NamedTuple):
    """What a cluster stores at any time during a case."""

    #: Redis values and Terraform states.
    payload_bytes: int = 0
    value_bytes: int = 0
    held_locks: int = 0
    #: The metadata of all held locks together.
    metadata_bytes: int = 0
    #: The metadata of one acquire, which the history retains.
    request_metadata_bytes: int = 0


class Estimate(NamedTuple):
    """The most that one node may use, in bytes."""

    memory: int
    disk: int


def estimate(live: LiveData, snapshot_bytes: int) -> Estimate:
    """The formulas of docs/operations/sizing.md. The writers send no request IDs, so that term is zero."""
    memory = (
        260 * MIB
        + 642 * live.held_locks
        + (live.metadata_bytes + live.value_bytes) * 3 // 2
        + 50_000 * live.request_metadata_bytes
        + 3 * live.payload_bytes
    )
    disk = 640 * MIB + 20 * snapshot_bytes
    return Estimate(memory, disk)


@dataclass(frozen=True)
class Usage:
    """A sample of one node, or the peaks of many samples, in bytes. `cgroups.Memory` explains the first three."""

    anonymous: int = 0
    working_set: int = 0
    total_memory: int = 0
    disk: int = 0
    log: int = 0
    snapshots: int = 0
    state: int = 0
    largest_snapshot: int = 0

    def __or__(self, other: "Usage") -> "Usage":
        """Returns the higher value of each field."""
        return Usage(*map(max, astuple(self), astuple(other)))


class Monitor:
    """Samples all nodes, and keeps the peaks of each round."""

    def __init__(self, cgroups: Mapping[Node, Cgroup], live: LiveData) -> None:
        self._cgroups = cgroups
        self._live = live
        self._mutex = threading.Lock()
        self.rounds = [Usage()]

    def run(self, stop: threading.Event) -> None:
        """Takes samples until the event is set."""
        samples = 0
        while not stop.wait(MEMORY_INTERVAL_S):
            for node, cgroup in self._cgroups.items():
                usage = Usage(*cgroup.memory())
                if samples % MEMORY_SAMPLES_PER_DISK_SAMPLE == 0:
                    usage |= _disk_usage(node)
                with self._mutex:
                    self.rounds[-1] |= usage
            samples += 1

    def start_second_round(self) -> None:
        with self._mutex:
            self.rounds.append(Usage())

    @property
    def peak(self) -> Usage:
        return self.rounds[0] | self.rounds[-1]

    @property
    def allowed(self) -> Estimate:
        """The estimate. Until the first snapshot exists, the live data stands for its size."""
        live_bytes = self._live.payload_bytes + self._live.value_bytes + self._live.metadata_bytes
        return estimate(self._live, max(self.peak.largest_snapshot, live_bytes))

    def problem(self) -> str | None:
        """Describes the first requirement that the nodes have violated so far."""
        for node, cgroup in self._cgroups.items():
            if cgroup.has_killed():
                return f"the kernel killed node {node.id} at its memory limit"

        first, last, peak, allowed = self.rounds[0], self.rounds[-1], self.peak, self.allowed
        limits = [
            ("memory exceeds the formula", peak.anonymous, allowed.memory),
            ("disk usage exceeds the formula", peak.disk, allowed.disk),
            ("memory does not level off", last.anonymous, first.anonymous * GROWTH_FACTOR_MAX + MEMORY_NOISE_BYTES),
            ("disk usage does not level off", last.disk, first.disk * GROWTH_FACTOR_MAX + DISK_NOISE_BYTES),
        ]
        for violation, used, limit in limits:
            if used > limit:
                return f"{violation}: a node used {used / MIB:.0f} MiB, expected at most {limit / MIB:.0f} MiB"
        return None


def _disk_usage(node: Node) -> Usage:
    # The node renames and deletes files meanwhile. Their inodes keep a file from being counted twice.
    files: dict[int, tuple[Path, os.stat_result]] = {}
    for name, source in _files_of(node):
        with contextlib.suppress(OSError):
            status = source.stat()
            files[status.st_ino] = name, status

    folders = Counter[str]()
    largest_snapshot = 0
    for name, status in files.values():
        folders[name.relative_to(node.data_dir).parts[0]] += status.st_blocks * 512
        if name.suffix == ".osnap":
            largest_snapshot = max(largest_snapshot, status.st_size)
    return Usage(
        disk=folders.total(),
        log=folders["log"],
        snapshots=folders["snapshots"],
        state=folders["state"],
        largest_snapshot=largest_snapshot,
    )


def _files_of(node: Node) -> list[tuple[Path, Path]]:
    """Returns the name of each file in the data directory, with a path at which it can be read."""
    paths = [Path(folder, name) for folder, _, names in os.walk(node.data_dir) for name in names]
    files = [(path, path) for path in paths]

    # A deleted file keeps its space for as long as the node has it open.
    if (process := node.process) is not None:
        with contextlib.suppress(OSError), os.scandir(f"/proc/{process.pid}/fd") as descriptors:
            for descriptor in descriptors:
                with contextlib.suppress(OSError):
                    target = os.readlink(descriptor)
                    if target.endswith(" (deleted)") and target.startswith(f"{node.data_dir}/"):
                        files.append((Path(target), Path(descriptor)))
    return files
