"""A cluster of three nodes on loopback, which can be killed and paused individually."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import signal
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from .api import Credentials, call, lock_path

T = TypeVar("T")
#: The value of a setting in a node's configuration file.
Setting = str | int | list[str]

#: The first and the longest interval between two polls of a condition, in seconds.
POLL_MIN, POLL_MAX = 0.02, 0.5
#: Below the kernel's range of ephemeral ports.
PORTS = range(15_000, 31_000, 30)
#: The sockets that reserve the latest ports of this process. The oldest is closed to make room.
_reservations: deque[socket.socket] = deque()
RESERVATIONS_MAX = 128


def free_ports(candidates: range, offsets: tuple[int, ...] = (0,)) -> Iterator[int]:
    """Yields candidates for which the ports at all offsets are free.

    A port is also free before its server has started, and while it restarts. A socket that is named
    after the port keeps concurrent test runs from choosing it then.
    """
    start = os.getpid() * 7 % len(candidates)
    for base in itertools.cycle([*candidates[start:], *candidates[:start]]):
        reservation = socket.socket(socket.AF_UNIX)
        try:
            reservation.bind(f"\0oarlock-test-port-{base}")
            for offset in offsets:
                socket.create_server(("127.0.0.1", base + offset)).close()
        except OSError:
            reservation.close()
            continue

        _reservations.append(reservation)
        if len(_reservations) > RESERVATIONS_MAX:
            _reservations.popleft().close()
        yield base


#: The client, peer and Redis ports of three nodes.
_ports = free_ports(PORTS, (0, 1, 2, 10, 11, 12, 20, 21, 22))


class Node:
    """A node, which may or may not be running."""

    def __init__(self, number: int, port: int, directory: Path) -> None:
        self.number = number
        self.port = port
        self.is_stopped = False
        self.log = directory / f"node-{number}.log"
        self.config = directory / f"node-{number}.toml"
        self._process: asyncio.subprocess.Process | None = None

    @property
    def endpoint(self) -> str:
        """The address for clients."""
        return f"127.0.0.1:{self.port}"

    @property
    def is_responsive(self) -> bool:
        """Whether the node is running and not paused."""
        process = self._process
        return process is not None and process.returncode is None and not self.is_stopped

    async def start(self, program: str, *options: str) -> None:
        """Starts the node. It exits when this process does."""
        own = {key: text for key, text in os.environ.items() if not key.startswith("OARLOCK_")}
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(program, "serve", "--exit-with-stdin", "--config", str(self.config), *options),
                # A binary built with fault injection refuses to start without this variable.
                env={**own, "OARLOCK_PROOF": "1"},
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
            )

    def hang(self) -> None:
        """Pauses the node. The kernel still accepts connections, but nothing responds."""
        self.is_stopped = True
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes a paused node."""
        self.is_stopped = False
        self._signal(signal.SIGCONT)

    async def kill(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Kills the node, and waits until it has exited. SIGTERM is a planned stop."""
        self._signal(number)
        if self._process is not None:
            await self._process.wait()

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(number)


#: Long Raft timeouts, for clusters without node faults. They avoid elections on a busy host, and
#: use less CPU.
STABLE_TIMEOUTS: dict[str, Setting] = {
    "heartbeat_interval_ms": 300,
    "election_timeout_min_ms": 1500,
    "election_timeout_max_ms": 3000,
}


class Cluster:
    """Up to three nodes, and the queries that the suite sends to them."""

    def __init__(self, program: str, directory: Path, size: int = 3) -> None:
        self.program = program
        self.directory = directory
        self.size = size
        self.credentials = Credentials()
        self.nodes = self.create_nodes()

    def create_nodes(self) -> list[Node]:
        """Chooses the ports of the nodes, and writes their configuration files."""
        base = next(_ports)
        nodes = [Node(number, base + 10 * number - 10, self.directory) for number in range(1, self.size + 1)]
        members = ", ".join(
            f'{{ id = {node.number}, api_address = "{node.endpoint}", peer_address = "127.0.0.1:{node.port + 1}" }}'
            for node in nodes
        )
        for node in nodes:
            settings: dict[str, Setting] = {
                "node_id": node.number,
                "worker_threads": 1,
                "data_dir": str(self.directory / f"node-{node.number}"),
                "api_address": node.endpoint,
                "peer_address": f"127.0.0.1:{node.port + 1}",
                **self.settings(node),
            }
            # These values have the same syntax in JSON and TOML.
            lines = [f"{key} = {json.dumps(value)}" for key, value in settings.items()]
            lines.append(f"members = [{members}]")
            node.config.write_text("\n".join(lines) + "\n")
        return nodes

    def settings(self, _node: Node) -> dict[str, Setting]:
        """Returns additional settings for a node."""
        return {}

    async def start(self) -> None:
        """Starts all nodes, and waits until they are ready."""
        for node in self.nodes:
            await node.start(self.program, "--new-cluster")
        await self.until_ready()

    async def until_ready(self) -> None:
        """Waits until all nodes are ready."""

        async def are_ready() -> bool:
            states = [await call(node.port, "GET", "/v1/cluster", self.credentials) for node in self.nodes]
            return all(state["ready"] for state in states)

        await until(are_ready)

    @property
    def endpoints(self) -> str:
        """The addresses of all nodes, as a value for `OARLOCK_ENDPOINTS`."""
        return ",".join(node.endpoint for node in self.nodes)

    async def request(self, method: str, path: str) -> dict[str, Any]:
        """Returns the response of the first node that can serve the request."""

        async def try_nodes() -> dict[str, Any] | None:
            for node in self.nodes:
                if node.is_responsive:
                    with contextlib.suppress(OSError):
                        return await call(node.port, method, path, self.credentials)
            return None

        return await until(try_nodes)

    async def lock(self, name: str) -> dict[str, Any]:
        """Returns the state of a lock."""
        return await self.request("GET", lock_path(name))

    async def leader(self) -> Node:
        """Returns the current leader."""

        async def leader() -> Node | None:
            state = await self.request("GET", "/v1/cluster")
            return next((it for it in self.nodes if it.number == state["leader_id"]), None)

        return await until(leader)

    async def heal(self) -> None:
        """Resumes paused nodes, restarts killed ones, and waits until all are ready."""
        for node in self.nodes:
            if node.is_stopped:
                node.resume()
            elif not node.is_responsive:
                await node.start(self.program)
        await self.until_ready()

    async def end(self) -> None:
        """Kills all nodes."""
        for node in self.nodes:
            await node.kill()


async def until(condition: Callable[[], Awaitable[T | None]]) -> T:
    """Polls until the condition returns a true value. Only the timeout of the scenario limits
    it.
    """
    interval = POLL_MIN
    while True:
        with contextlib.suppress(OSError):
            if found := await condition():
                return found
        await asyncio.sleep(interval)
        interval = min(interval * 1.5, POLL_MAX)


class StableCluster(Cluster):
    """A cluster for scenarios without node faults."""

    def settings(self, _node: Node) -> dict[str, Setting]:
        """Returns Raft timeouts that tolerate a busy host."""
        return STABLE_TIMEOUTS
