"""Three oarlock nodes on loopback, with an audit log and the Redis and Terraform protocols."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from typing import Any

import testbed
from testbed import ENVIRONMENT, TIMEOUT_S, Response, Settings

PROGRAM = testbed.binary()


def stop(process: subprocess.Popen[Any]) -> None:
    with process:
        process.kill()


def shifted_clock(offset: str) -> dict[str, str]:
    """Returns the environment variables that shift a node's wall clock by an offset such as `+3d`."""
    preload = subprocess.check_output(["faketime", "-m", "now", "printenv", "LD_PRELOAD"], text=True)
    return {"LD_PRELOAD": preload.strip(), "FAKETIME": offset, "DONT_FAKE_MONOTONIC": "1"}


class Cluster(testbed.Cluster):
    """A cluster whose requests and commands can use any token."""

    def __init__(self, settings: Settings | None = None) -> None:
        super().__init__({"surfaces": ["terraform"], "reserve_bytes": 1 << 20, **(settings or {})})

    def add_node(self) -> testbed.Node:
        node = super().add_node()
        node.settings.setdefault("audit_file", str(node.data_dir.with_suffix(".audit")))
        return node

    def add_learner(self) -> None:
        join_token = json.loads(self.oarlock("members", "add", "-o", "json"))["join_token"]
        self.add_node().start("--join", join_token)
        self.wait_until_ready()

    def request(self, token: str, method: str, path: str, body: object = None, node: int = 0) -> Response:
        """Sends a request to the node with this id, or else to the first one that is running."""
        receiver = self.node(node) if node else self.responsive_nodes[0]
        return receiver.request(method, path, body, token)

    def environment(self, **variables: str) -> dict[str, str]:
        return {**ENVIRONMENT, "OARLOCK_ENDPOINTS": self.endpoints, **variables}

    def cli(self, *arguments: object, token: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        """Runs a command, by default as the administrator. `stdout` also has the standard error."""
        done = subprocess.run(
            [PROGRAM, *map(str, arguments)],
            env=self.environment(OARLOCK_ACCESS_TOKEN=token or self.admin_token),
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
        metrics = [node.request("GET", "/metrics").body for node in self.responsive_nodes]
        return "\n".join([*(file.read_text() for file in files), *metrics])


@contextlib.contextmanager
def running(**settings: str | int) -> Iterator[Cluster]:
    """Runs a new cluster with an administrator."""
    with Cluster(settings) as cluster:
        cluster.start()
        cluster.create_admin_token()
        cluster.wait_for_highest_level()
        yield cluster
