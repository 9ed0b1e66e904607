"""The local cluster of `oarlock dev`, whose nodes send no cluster ID."""

from __future__ import annotations

from testbed import ENVIRONMENT, TIMEOUT_S, Cluster, reserve_port

#: Runs its arguments until standard input closes, so that they cannot outlive the suite.
SUPERVISOR_SCRIPT = '"$@" & read -r _; kill $!; wait'
#: The HTTP, peer and Redis ports of a node are consecutive.
PORT_COUNT = 3
#: The limit of `--port-base`.
PORT_BASE_MAX = 65_000


class DevCluster(Cluster):
    """`oarlock dev` with one node. Each start creates a new, empty cluster at the same address."""

    def __init__(self) -> None:
        super().__init__(size=1)
        self._node = self.nodes[0]
        self._node.port = reserve_port(self.cleanup, PORT_COUNT, PORT_BASE_MAX)
        self.cleanup.callback(self.stop)

    def start(self) -> None:
        """Starts the command, and waits until its node is ready."""
        command = [self.program, "dev", "--nodes", "1", "--port-base", str(self._node.port)]
        self._node.spawn(["sh", "-c", SUPERVISOR_SCRIPT, "sh", *command], ENVIRONMENT | {"OARLOCK_PROOF": "1"})
        self.wait_until_ready()

    def stop(self) -> None:
        """Stops the command, and waits until it has exited."""
        if self._node.process is not None:
            self._node.process.communicate(timeout=TIMEOUT_S)
        self._node.kill()
