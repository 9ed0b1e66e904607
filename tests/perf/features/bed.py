"""The definition of a row, and the servers on which it is measured."""

import contextlib
import functools
import os
import random
import shutil
import subprocess
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from connections import Http, Redis, check, check_equal
from meter import Meter, Plan, child_pids, commands_cpu_s, process_cpu_s
from results import MeasurementError
from servers import Server, System, read_version, running
from testbed import ALL_PROTOCOLS, ENVIRONMENT, HOST, STABLE_TIMEOUTS, TIMEOUT_S, Cluster, Node


class Cost(NamedTuple):
    """CPU seconds per operation, or bytes in a row of memory."""

    own: float
    peer: float | None = None


@dataclass(frozen=True)
class Row:
    name: str
    description: str
    measure: Callable[[Any], Cost]
    peer: str
    #: Whether the job itself grows with the size, as a backup does. Otherwise the cost should be constant.
    is_linear: bool


def row(name: str, peer: str = "", is_linear: bool = False) -> Callable[[Callable[[Any], Cost]], Row]:
    """Turns a method of a scenario into a row. The first line of its docstring describes the row."""
    return lambda method: Row(name, (method.__doc__ or "").splitlines()[0].rstrip("."), method, peer, is_linear)


class Scenario:
    """Rows that share a cluster and vary the same size. They run in the order of their definition."""

    #: What the size counts.
    unit = ""
    #: The small and the large size. The seed reduces both by the same factor, of up to 5 %.
    sizes: tuple[int, ...] = (1,)
    quick_sizes: tuple[int, ...] = (1,)

    def __init__(self, bed: "Bed") -> None:
        self.bed = bed
        self.size = 0
        #: A name that is not in use.
        self.name = bed.word()

    def grow(self, size: int) -> None:
        """Adds the data by which `size` exceeds `self.size`."""


def find_program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        raise MeasurementError(f"{name} is missing; `.ci/run tools` installs it")
    return path


def find_system(kind: str, program: str) -> System:
    path = find_program(program)
    return System(kind, kind, path, read_version(kind, path))


def run(*command: str | Path, variables: Mapping[str, str] | None = None, status: int = 0) -> str:
    """Runs a command, waits for the processes that it leaves behind, and returns its output."""
    others = child_pids()
    environment = {**ENVIRONMENT, **(variables or {})}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    for orphan in child_pids() - others:
        os.waitpid(orphan, 0)
    check(done.returncode == status, f"{command} exited with status {done.returncode}: {done.stderr}")
    return done.stdout


def process_of(node: Node) -> Server:
    assert node.process is not None, f"node {node.id} is not running"
    return Server(node.endpoint, node.process.pid)


class Bed:
    """Three nodes, with connections to their leader. A peer starts when a row first uses it."""

    def __init__(self, cleanup: contextlib.ExitStack, plan: Plan, rng: random.Random) -> None:
        self.cleanup, self.plan, self.rng = cleanup, plan, rng
        self.cluster = cleanup.enter_context(Cluster(STABLE_TIMEOUTS | ALL_PROTOCOLS))
        self.cluster.start()
        self.cluster.wait_for_highest_level()
        self.leader = self.cluster.leader()
        self.redis_address = f"{HOST}:{self.leader.redis_port}"
        self._connections = cleanup.enter_context(contextlib.ExitStack())
        self.reconnect()

        self.nodes = Meter(plan, lambda: sum(process_cpu_s(process_of(node).pid) for node in self.cluster.nodes))
        self.commands = Meter(plan, commands_cpu_s)
        self.owner = self.word()
        self.lease = {"owner": self.owner, "ttl_ms": 86_400_000}

    def reconnect(self) -> None:
        """Replaces the connections. A node closes idle ones, and a failed row may leave responses unread."""
        self._connections.close()
        self.http = self._connections.enter_context(Http(self.leader.endpoint))
        self._multiplexed = self._connections.enter_context(Http(self.leader.endpoint)).multiplex()

    def connect(self) -> Http:
        return self.cleanup.enter_context(Http(self.leader.endpoint))

    def word(self) -> str:
        return "".join(self.rng.choices("abcdefghijklmnopqrstuvwxyz", k=self.rng.randint(6, 12)))

    @functools.cached_property
    def peer_redis(self) -> tuple[Server, Meter]:
        server = self.start_peer("redis", "redis-server")
        meter = Meter(self.plan, lambda: process_cpu_s(server.pid))
        meter.calibrate()
        return server, meter

    @functools.cached_property
    def peer_etcd(self) -> Server:
        return self.start_peer("etcd", "etcd")

    def start_peer(self, kind: str, program: str) -> Server:
        servers = running(find_system(kind, program), has_stable_timeouts=True)
        return self.cleanup.enter_context(servers).leader()

    def beside_redis(self, work: Callable[[Redis], object]) -> Cost:
        """Measures the same commands at the leader and at Redis."""
        server, meter = self.peer_redis
        with Redis(self.redis_address) as own, Redis(server.address) as peer:
            return Cost(self.nodes.cost(lambda: work(own)), meter.cost(lambda: work(peer)))

    def oarlock(self, *arguments: str | Path, status: int = 0) -> str:
        variables = {"OARLOCK_ENDPOINTS": self.leader.endpoint}
        return run(self.cluster.program, *arguments, variables=variables, status=status)

    def pair(self, name: str) -> None:
        """Acquires and releases a lock."""
        lease = self.http.call("POST", f"/v1/locks/{name}", self.lease)
        check_equal(self.http.call("DELETE", f"/v1/leases/{lease['lease_id']}")["lock"], name)

    def acquire_all(self, names: list[str], **options: object) -> list[str]:
        """Acquires locks on a multiplexed connection, and returns the lease IDs."""
        leases = self.call_all("POST", (f"/v1/locks/{name}" for name in names), self.lease | options)
        check_equal([lease["lock"] for lease in leases], names)
        return [lease["lease_id"] for lease in leases]

    def release_all(self, lease_ids: Iterable[str]) -> None:
        releases = self.call_all("DELETE", (f"/v1/leases/{lease_id}" for lease_id in lease_ids))
        check(all(release["released"] for release in releases), "a lease had ended before its release")

    def call_all(self, method: str, paths: Iterable[str], body: object = None) -> list[dict[str, Any]]:
        requests = [(method, path, body) for path in paths]
        return self._multiplexed.pipeline(requests, retries=5 if self.plan.is_quick else 0)
