"""The servers and files of one trial."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
import signal
import socket
import tempfile
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from testbed import (
    ALL_PROTOCOLS,
    ENVIRONMENT,
    ONE_THREAD,
    STABLE_TIMEOUTS,
    Cluster,
    binary,
    create_certificates,
    eventually_async,
    in_thread,
    reserve_port,
)

from .journal import Journal
from .row import Access, Row
from .sources import read, replace

BINARY = binary()


async def run(*command: str | Path, **options: Any) -> str:  # noqa: ANN401
    """Runs a program that must succeed, and returns its standard output."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdout=pipe, stderr=pipe, **options)
    output, errors = await process.communicate()
    if process.returncode != 0:
        raise OSError(f"{command} exited with {process.returncode}: {(output + errors).decode()}")
    return output.decode()


async def serve(
    cleanup: contextlib.AsyncExitStack,
    log_directory: Path,
    command: Sequence[str | Path],
    port: int,
    stop_signal: signal.Signals = signal.SIGKILL,
    **options: Any,  # noqa: ANN401
) -> None:
    """Starts a server that `cleanup` stops, and waits until it accepts connections."""
    log_path = log_directory / f"server-{port}.log"
    with log_path.open("wb") as log:
        server = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log, **options)

    async def stop() -> None:
        with contextlib.suppress(ProcessLookupError):
            server.send_signal(stop_signal)
        await server.wait()

    def is_listening() -> bool:
        if server.returncode is not None:
            raise RuntimeError(f"{command[0]} has exited: {log_path.read_text()}")
        socket.create_connection(("127.0.0.1", port)).close()
        return True

    cleanup.push_async_callback(stop)
    await eventually_async(f"{command[0]} listens", is_listening)


#: Stops the servers that all trials share.
RUN_CLEANUP = contextlib.AsyncExitStack()


@functools.cache
def _build_directory() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="oarlock-examples-")


_builds: dict[str, asyncio.Future[None]] = {}


async def build_once(name: str, build: Callable[[Path], Awaitable[None]]) -> Path:
    """Fills a directory once for all trials, for example with a compiled program, and returns it."""
    directory = Path(_build_directory().name, name)
    if name not in _builds:
        directory.mkdir()
        _builds[name] = asyncio.ensure_future(build(directory))
    await asyncio.shield(_builds[name])
    return directory


async def _create_certificates(directory: Path) -> None:
    await in_thread(create_certificates, directory)


class Lab:
    """One cluster, and whatever else a row starts. `cleanup` stops it all after the trial."""

    cluster: Cluster
    #: The ports for clients that have only one address: those of the load balancer, or of the first node.
    http_port: int
    redis_port: int

    def __init__(self, row: Row, trial_name: str, directory: Path, cleanup: contextlib.AsyncExitStack) -> None:
        self.row = row
        self.trial_name = trial_name
        self.directory = directory
        self.cleanup = cleanup
        self.journal = Journal(directory / "journal")
        self.ca: Path | None = None
        self.access_token: str | None = None
        #: Whatever a row's `set_up` passes on to its other functions.
        self.values: dict[str, Any] = {}

    @property
    def url(self) -> str:
        """The URL for clients that have only one address."""
        return f"{'https' if self.ca else 'http'}://127.0.0.1:{self.http_port}"

    async def start(self, size: int) -> None:
        """Starts the cluster, and the row's counterpart."""
        pki = await build_once("pki", _create_certificates) if self.row.access is Access.TLS else None
        self.ca = pki / "ca.crt" if pki else None
        # The health check of the load balancer assumes the default duration of an election.
        has_stable_timeouts = size > 1 and not self.row.uses_balancer
        settings = ALL_PROTOCOLS | ONE_THREAD | (STABLE_TIMEOUTS if has_stable_timeouts else {})
        self.cluster = Cluster(settings, size=size, pki=pki, directory=self.directory)
        self.cleanup.push_async_callback(in_thread, self.cluster.close)
        await in_thread(self.cluster.start)
        self.http_port = self.cluster.nodes[0].port
        self.redis_port = self.cluster.nodes[0].redis_port

        if self.row.access is not Access.OPEN:
            await self._create_access_tokens()
        if self.row.uses_balancer:
            await self._start_balancer()
        if self.row.set_up is not None:
            await self.row.set_up(self)

    def reserve_port(self) -> int:
        """Returns a free port for the duration of the trial."""
        return reserve_port(self.cleanup)

    async def oarlock(self, *arguments: str) -> str:
        """Runs a command of the CLI as the operator."""
        return await in_thread(self.cluster.oarlock, *arguments)

    async def serve(self, *command: str | Path, port: int, **options: Any) -> None:  # noqa: ANN401
        """Starts a server for the duration of the trial."""
        await serve(self.cleanup, self.directory, command, port, **options)

    async def _create_access_tokens(self) -> None:
        await in_thread(self.cluster.create_admin_token)
        rights = [f"--permission={right}" for right in self.row.rights]
        self.access_token = (await self.oarlock("tokens", "create", "example", *rights)).strip()

    async def _start_balancer(self) -> None:
        self.http_port, self.redis_port = self.reserve_port(), self.reserve_port()
        config = replace(read("cluster/haproxy.cfg"), "bind :7400", f"bind 127.0.0.1:{self.http_port}")
        config = replace(config, "bind :7402", f"bind 127.0.0.1:{self.redis_port}")
        for node in self.cluster.nodes:
            address = f"10.0.0.{node.id}"
            config = replace(config, f"{address}:7400", node.endpoint)
            config = replace(config, f"{address}:7402 port 7400", f"127.0.0.1:{node.redis_port} port {node.port}")
        # A cluster of one node has no use for the other lines.
        config = re.sub(r"(?m)^ *server \S+ 10\..*\n", "", config)
        if len(self.cluster.nodes) == 1:
            config = re.sub(r"(?m)^ *use-server .*\n", "", config)
        variables = ENVIRONMENT if self.ca is None else {**ENVIRONMENT, "OARLOCK_CA": str(self.ca)}

        path = self.directory / "haproxy.cfg"
        path.write_text(config)
        await self.serve("haproxy", "-f", path, port=self.http_port, env=variables)
