"""Starts each system on loopback with empty data: three nodes of oarlock or etcd, or one Redis.

All of them sync their log before they respond. etcd and oarlock do so with their default settings.
"""

import contextlib
import re
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from results import MeasurementError
from testbed import (
    ENVIRONMENT,
    HOST,
    STABLE_TIMEOUTS,
    TIMEOUT_S,
    Cluster,
    SlowDisk,
    delay,
    encode_redis,
    eventually,
    reserve_port,
    send_http,
)

#: The oldest release of etcd that is a fair peer.
ETCD_VERSION_MIN = (3, 5)

#: The counterpart of `STABLE_TIMEOUTS`.
ETCD_STABLE_TIMEOUTS = ["--heartbeat-interval=300", "--election-timeout=3000"]

#: The number of nodes of a replicated system.
NODES = 3


class Delays:
    """The links between the nodes of one system, and their disks."""

    def __init__(self, directory: Path) -> None:
        self.link = delay.Link()
        #: In the order of `Servers.members`.
        self.disks = [SlowDisk(directory, f"disk-{index}") for index in range(NODES)]

    def apply(self, round_trip_ms: float, sync_ms: int) -> None:
        """Sets the round trip between all nodes, and the time that all disks add to a sync."""
        self.link.round_trip_ms = round_trip_ms
        for disk in self.disks:
            disk.delay_syncs(sync_ms)


@dataclass(frozen=True)
class System:
    """A program to measure."""

    name: str
    #: `etcd`, `redis` or `oarlock`. It selects the servers' settings and the client library.
    kind: str
    program: str
    version: str

    @property
    def is_replicated(self) -> bool:
        return self.kind != "redis"


@dataclass(frozen=True)
class Server:
    """A running process."""

    #: `host:port` for clients.
    address: str
    pid: int

    def memory_mib(self) -> float:
        """Returns the resident memory."""
        status = Path(f"/proc/{self.pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) / 1024


@dataclass(frozen=True)
class Servers:
    """The running processes of one system."""

    members: list[Server]
    #: Waits until there is a leader, and returns it.
    leader: Callable[[], Server]

    def follower(self) -> Server:
        leader = self.leader()
        return next(server for server in self.members if server != leader)


def read_version(kind: str, program: str) -> str:
    """Returns the version of a program. Rejects an etcd that is too old."""
    done = subprocess.run([program, "--version"], env=ENVIRONMENT, capture_output=True, text=True, check=False)
    prefix = {"etcd": "etcd Version: ", "redis": "Redis server v=", "oarlock": "oarlock "}[kind]
    match = re.match(rf"{prefix}((\d+)\.(\d+)\S*)", done.stdout)
    if match is None:
        raise MeasurementError(f"{program} is not {kind}: `--version` prints {(done.stdout + done.stderr)[:100]!r}")

    if kind == "etcd" and (int(match[2]), int(match[3])) < ETCD_VERSION_MIN:
        raise MeasurementError(
            f"{program} is etcd {match[1]}, but the comparison needs 3.5 or later; "
            "install it with `.ci/run tools`, or pass --etcd"
        )
    return match[1]


@contextlib.contextmanager
def running(system: System, *, has_stable_timeouts: bool, delays: Delays | None = None) -> Iterator[Servers]:
    """Runs a system until the end of the block. With `delays`, its nodes connect through proxies."""
    with contextlib.ExitStack() as cleanup:
        if system.kind == "oarlock":
            yield _start_oarlock(cleanup, system.program, has_stable_timeouts, delays)
        elif system.kind == "etcd":
            yield _start_etcd(cleanup, system.program, has_stable_timeouts, delays)
        else:
            yield _start_redis(cleanup, system.program)


def _start_oarlock(
    cleanup: contextlib.ExitStack, program: str, has_stable_timeouts: bool, delays: Delays | None
) -> Servers:
    cluster = cleanup.enter_context(Cluster(STABLE_TIMEOUTS if has_stable_timeouts else {}, program=program))
    if delays is not None:
        for node, disk in zip(cluster.nodes, delays.disks, strict=True):
            node.advertised_peer_port = delay.start_proxy(cleanup, node.peer_port, delays.link)
            node.launcher = disk.launcher
    cluster.start()
    cluster.wait_for_highest_level()

    members = [Server(node.endpoint, node.process.pid) for node in cluster.nodes if node.process is not None]
    return Servers(members, lambda: members[cluster.leader().id - 1])


def _start_etcd(
    cleanup: contextlib.ExitStack, program: str, has_stable_timeouts: bool, delays: Delays | None
) -> Servers:
    peer_ports = {f"member-{number}": reserve_port(cleanup) for number in range(NODES)}
    advertised_urls = {
        name: f"http://{HOST}:{port if delays is None else delay.start_proxy(cleanup, port, delays.link)}"
        for name, port in peer_ports.items()
    }
    initial_cluster = ",".join(f"{name}={url}" for name, url in advertised_urls.items())

    processes = {}
    for index, (name, peer_port) in enumerate(peer_ports.items()):
        address = f"{HOST}:{reserve_port(cleanup)}"
        command = [
            *([] if delays is None else delays.disks[index].launcher),
            program,
            f"--name={name}",
            f"--listen-client-urls=http://{address}",
            f"--advertise-client-urls=http://{address}",
            f"--listen-peer-urls=http://{HOST}:{peer_port}",
            f"--initial-advertise-peer-urls={advertised_urls[name]}",
            f"--initial-cluster={initial_cluster}",
            *(ETCD_STABLE_TIMEOUTS if has_stable_timeouts else []),
        ]
        processes[address] = cleanup.enter_context(_spawn(command))

    def are_healthy() -> bool:
        for process in processes.values():
            _ensure_running(process, "etcd")
        # A member does not respond before it has a quorum, and the others may exit meanwhile.
        return all(send_http(address, "GET", "/health", timeout_s=10).status == 200 for address in processes)

    eventually("the members of etcd are healthy", are_healthy)
    members = [Server(address, process.pid) for address, process in processes.items()]
    return Servers(members, lambda: eventually("etcd has a leader", lambda: _find_etcd_leader(members)))


def _find_etcd_leader(members: list[Server]) -> Server | None:
    for member in members:
        if "\netcd_server_is_leader 1\n" in send_http(member.address, "GET", "/metrics").expect_success():
            return member
    return None


def _start_redis(cleanup: contextlib.ExitStack, program: str) -> Servers:
    port = reserve_port(cleanup)
    # The append-only file has every write, so periodic snapshots would only cost time.
    durability = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    process = cleanup.enter_context(_spawn([program, "--bind", HOST, "--port", str(port), *durability]))

    def responds() -> bool:
        _ensure_running(process, "Redis")
        with socket.create_connection((HOST, port), TIMEOUT_S) as connection:
            connection.sendall(encode_redis("PING"))
            return connection.recv(64) == b"+PONG\r\n"

    eventually("Redis responds", responds)
    server = Server(f"{HOST}:{port}", process.pid)
    return Servers([server], lambda: server)


@contextlib.contextmanager
def _spawn(command: list[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server in a temporary directory. Prints the end of its log if the block fails."""
    # The kernel kills the server if this program is killed.
    guarded = ["setpriv", "--pdeathsig", "KILL", *command]
    with tempfile.TemporaryDirectory(prefix="oarlock-compare-") as directory:
        log = Path(directory, "log")
        with log.open("wb") as output:
            process = subprocess.Popen(guarded, env=ENVIRONMENT, cwd=directory, stdout=output, stderr=output)
        try:
            yield process
        except Exception:
            log_tail = log.read_text("utf-8", "replace").splitlines()[-10:]
            print("\n    ".join([f"  {' '.join(command[:2])}:", *log_tail]), file=sys.stderr)
            raise
        finally:
            process.kill()
            process.wait()


def _ensure_running(process: subprocess.Popen[bytes], name: str) -> None:
    if process.poll() is not None:
        raise MeasurementError(f"{name} has exited with status {process.returncode}")
