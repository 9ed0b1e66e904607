"""One `oarlock serve` process: its configuration, its signals and its HTTP API."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from .ports import HOST, reserve_port
from .protocols import Response, send_http
from .waiting import TIMEOUT_S

if TYPE_CHECKING:
    from .cluster import Cluster

#: Lines of a configuration file.
Settings = dict[str, str | int | list[str]]

#: The environment of nodes and of the CLI, which must not inherit settings or a proxy from the
#: developer's shell.
ENVIRONMENT = {"PATH": os.environ["PATH"]}


def binary() -> str:
    """Returns the absolute path of the binary under test."""
    path = os.environ.get("OARLOCK_BIN")
    if not path:
        raise SystemExit("set OARLOCK_BIN to the path of the `oarlock` binary, such as target/debug/oarlock")
    return str(Path(path).resolve())


class Node:
    """A node, which may or may not be running. It keeps its ports and its data across restarts."""

    def __init__(self, cluster: Cluster, node_id: int) -> None:
        self.id = node_id
        self.port = reserve_port(cluster.cleanup)
        self.peer_port = reserve_port(cluster.cleanup)
        #: The port to which the other nodes connect. Before the first start, a test may set that of a proxy.
        self.advertised_peer_port = self.peer_port
        self.redis_port = reserve_port(cluster.cleanup)
        self.data_dir = cluster.directory / f"node-{node_id}"
        self.config = self.data_dir.with_suffix(".toml")
        self.log = self.data_dir.with_suffix(".log")
        #: A change takes effect at the next start.
        self.settings = dict(cluster.settings)
        #: The binary. A change takes effect at the next start.
        self.program = cluster.program
        #: The words before the command, of a program that executes it.
        self.launcher: list[str] = []
        self.is_paused = False
        #: `None` before the first start, and after `stop` or `kill`.
        self.process: subprocess.Popen[bytes] | None = None
        self._cluster = cluster

    @property
    def endpoint(self) -> str:
        """The address of the HTTP API."""
        return f"{HOST}:{self.port}"

    @property
    def is_running(self) -> bool:
        """Whether the process exists. It may be paused."""
        process = self.process
        return process is not None and process.poll() is None

    def write_config(self) -> Path:
        """Writes the configuration file, and returns its path."""
        settings: Settings = {
            "node_id": self.id,
            "data_dir": str(self.data_dir),
            "redis_address": f"{HOST}:{self.redis_port}",
        }
        if (pki := self._cluster.pki) is not None:
            settings |= {"tls_cert": f"{pki}/node-{self.id}.crt", "tls_key": f"{pki}/node-{self.id}.key"}

        # These values have the same syntax in JSON and in TOML.
        lines = [f"{name} = {json.dumps(value)}" for name, value in (settings | self.settings).items()]
        lines += self._address_lines(self.peer_port)
        for member in self._cluster.initial_members:
            lines += ["[[members]]", f"id = {member.id}", *member._address_lines(member.advertised_peer_port)]
        self.config.write_text("\n".join(lines) + "\n")
        return self.config

    def _address_lines(self, peer_port: int) -> list[str]:
        return [f'api_address = "{self.endpoint}"', f'peer_address = "{HOST}:{peer_port}"']

    def start(self, *flags: str, variables: Mapping[str, str] | None = None) -> None:
        """Starts the process with additional flags and environment variables. Does not wait for it."""
        command = [self.program, "serve", "--exit-with-stdin", "--config", str(self.write_config()), *flags]
        # A binary that was built with fault injection refuses to start without OARLOCK_PROOF.
        self.spawn([*self.launcher, *command], {**ENVIRONMENT, "OARLOCK_PROOF": "1", **(variables or {})})

    def spawn(self, command: Sequence[str], environment: Mapping[str, str], cwd: Path | None = None) -> None:
        """Starts a command as this node. The command must exit when its standard input is closed.

        It then cannot outlive a test that is killed. This also holds while it is paused: it has its
        own process group, and the kernel resumes a group that loses its parent.
        """
        assert not self.is_running, f"node {self.id} is already running"
        self.kill()
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                command, env=environment, cwd=cwd, stdin=subprocess.PIPE, stdout=log, stderr=log, process_group=0
            )

    def stop(self) -> int:
        """Shuts the node down as an operator does, and returns its exit status."""
        assert self.process is not None, f"node {self.id} is not running"
        self.process.terminate()
        status = self.process.wait(TIMEOUT_S)
        self.kill()
        return status

    def kill(self) -> None:
        """Kills the node if it is running, and waits until it has exited."""
        process, self.process, self.is_paused = self.process, None, False
        if process is not None:
            # Leaving the block closes the pipe and waits.
            with process:
                process.kill()

    def pause(self) -> None:
        """Pauses the node. The kernel still accepts connections, but nothing responds."""
        self.is_paused = True
        self._send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes a paused node."""
        self._send_signal(signal.SIGCONT)
        self.is_paused = False

    def _send_signal(self, number: signal.Signals) -> None:
        assert self.process is not None, f"node {self.id} is not running"
        self.process.send_signal(number)

    def request(
        self, method: str, path: str, body: object = None, token: str | None = None, timeout_s: float = TIMEOUT_S
    ) -> Response:
        """Sends one request, by default as the administrator. Raises `OSError` if no response arrives."""
        if token is None:
            token = self._cluster.admin_token
        return send_http(self.endpoint, method, path, body, token, tls=self._cluster.tls, timeout_s=timeout_s)

    def log_tail(self, lines: int = 20) -> str:
        """Returns the end of the log, under a heading."""
        text = self.log.read_text("utf-8", "replace") if self.log.exists() else ""
        return "\n    ".join([f"  node {self.id} at {self.endpoint}:", *text.splitlines()[-lines:]])
