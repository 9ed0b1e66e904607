"""Three oarlock nodes on loopback, with an audit log and the Redis and Terraform protocols."""

import contextlib
import http.client
import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

PROGRAM = os.environ["OARLOCK_BIN"]
TIMEOUT_S = 120
#: Programs must not inherit settings or a proxy from the developer's shell.
ENVIRONMENT = {"PATH": os.environ["PATH"]}


def until(what: str, condition: Callable[[], T | None]) -> T:
    """Polls until the condition returns a true value."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if found := condition():
                return found
        time.sleep(0.05)
    raise TimeoutError(f"timed out waiting until {what}")


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [server.getsockname()[1] for server in servers]


def stop(process: subprocess.Popen[Any]) -> None:
    with process:
        process.kill()


class Cluster:
    """The nodes 1 to 3, and the token of their administrator."""

    def __init__(self, directory: Path, settings: dict[str, object]) -> None:
        ports = free_ports(9)
        self.directory = directory
        self.api = dict(enumerate(ports[:3], 1))
        self.redis = dict(enumerate(ports[3:6], 1))
        self.peer = dict(enumerate(ports[6:], 1))
        self.initial_members = list(self.api)
        self.settings = dict.fromkeys(self.api, settings)
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.admin = ""

    def configure(self, node: int) -> Path:
        def addresses(node: int) -> list[str]:
            return [f'api_address = "127.0.0.1:{self.api[node]}"', f'peer_address = "127.0.0.1:{self.peer[node]}"']

        values = {
            "node_id": node,
            "data_dir": str(self.directory / f"node-{node}"),
            "audit_file": str(self.directory / f"node-{node}.audit"),
            "redis_address": f"127.0.0.1:{self.redis[node]}",
            "surfaces": ["terraform"],
            "reserve_bytes": 1 << 20,
            **self.settings[node],
        }
        members = ", ".join(f"{{ id = {it}, {', '.join(addresses(it))} }}" for it in self.initial_members)
        lines = [f"{key} = {json.dumps(value)}" for key, value in values.items()]
        path = self.directory / f"node-{node}.toml"
        path.write_text("\n".join([*lines, *addresses(node), f"members = [{members}]", ""]))
        return path

    def start(self, node: int, *flags: str, clock_offset: str = "") -> None:
        """Starts a node. `clock_offset` shifts its wall clock, as in `+3d`."""
        environment = dict(ENVIRONMENT)
        if clock_offset:
            preload = subprocess.check_output(["faketime", "-m", "now", "printenv", "LD_PRELOAD"], text=True)
            environment.update(LD_PRELOAD=preload.strip(), FAKETIME=clock_offset, DONT_FAKE_MONOTONIC="1")
        command = [PROGRAM, "serve", "--exit-with-stdin", "--config", str(self.configure(node)), *flags]
        with (self.directory / f"node-{node}.log").open("ab") as log:
            self.processes[node] = subprocess.Popen(
                command, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            )

    def add_learner(self, node: int) -> None:
        join_token = json.loads(self.cli("members", "add", "-o", "json").stdout)["join_token"]
        self.api[node], self.redis[node], self.peer[node] = free_ports(3)
        self.settings[node] = self.settings[1]
        self.start(node, "--join", join_token)
        self.wait_ready()

    def kill(self, node: int) -> None:
        stop(self.processes.pop(node))

    def wait_ready(self) -> None:
        for node in self.processes:
            until(f"node {node} is ready", lambda node=node: self.request("", "GET", "/readyz", node=node)[0] == 200)

    def wait_for_highest_level(self) -> None:
        def is_highest(node: int) -> bool:
            level = self.request(self.admin, "GET", "/v1/cluster/level", node=node)[1]
            return "level" in level and level["level"] == level["highest"]

        until("the feature level has risen", lambda: all(map(is_highest, self.processes)))

    def leader(self) -> int:
        return until("a leader is known", lambda: self.request(self.admin, "GET", "/v1/cluster")[1]["leader_id"])

    def follower(self) -> int:
        leader = self.leader()
        return next(node for node in self.processes if node != leader)

    def request(self, token: str, method: str, path: str, body: object = None, node: int = 0) -> tuple[int, Any]:
        """Returns the status, and the body as JSON or as text."""
        port = self.api[node or min(self.processes)]
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        return response.status, json.loads(text) if text.startswith("{") else text

    def environment(self, **variables: str) -> dict[str, str]:
        endpoints = ",".join(f"127.0.0.1:{port}" for port in self.api.values())
        return {**ENVIRONMENT, "OARLOCK_ENDPOINTS": endpoints, **variables}

    def cli(self, *arguments: object, token: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a command, by default as the administrator. `stdout` also has the standard error."""
        done = subprocess.run(
            [PROGRAM, *map(str, arguments)],
            env=self.environment(OARLOCK_ACCESS_TOKEN=token or self.admin),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        assert not check or done.returncode == 0, done.stdout
        return done

    def output(self) -> str:
        """Returns the logs, audit logs and metrics of all nodes."""
        files = [*self.directory.glob("node-*.log"), *self.directory.glob("node-*.audit")]
        metrics = [self.request(self.admin, "GET", "/metrics", node=node)[1] for node in self.processes]
        return "\n".join([*(file.read_text() for file in files), *metrics])


@contextlib.contextmanager
def unstarted(**settings: object) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory), settings)
        try:
            yield cluster
        finally:
            for node in list(cluster.processes):
                cluster.kill(node)


@contextlib.contextmanager
def running(**settings: object) -> Iterator[Cluster]:
    """Runs a new cluster with an administrator."""
    with unstarted(**settings) as cluster:
        for node in cluster.api:
            cluster.start(node, "--new-cluster")
        cluster.wait_ready()
        cluster.admin = until(
            "the first token is created",
            lambda: cluster.request("", "POST", "/v1/tokens/init", {"name": "admin"})[1].get("access_token"),
        )
        if "behaviour_level_max" not in settings:
            cluster.wait_for_highest_level()
        yield cluster
