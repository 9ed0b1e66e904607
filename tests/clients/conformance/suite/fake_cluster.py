"""The in-memory fake of a client library, which its driver serves over HTTP."""

from __future__ import annotations

import os
import re
import subprocess
import sys

from testbed import Cluster, Node, eventually

from .drivers import ROOT, Driver

#: The time within which a driver must exit after its input closes, in seconds.
EXIT_SECONDS_MAX = 60.0


class FakeCluster(Cluster):
    """A driver with the argument `serve-fake`. All three nodes that a scenario sees are this process."""

    def __init__(self, driver: Driver) -> None:
        super().__init__(size=1, program="")
        self._driver = driver
        self._node = self.nodes[0]
        self.nodes *= 3

    def start(self) -> None:
        """Starts the driver, and waits until it reports its port."""
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("OARLOCK_")}
        self._node.spawn([*self._driver.command, "serve-fake"], {**inherited, **self._driver.variables}, cwd=ROOT)

        def find_port() -> re.Match[str] | None:
            if not self._node.is_running:
                raise RuntimeError(f"`{self._driver.name} serve-fake` has exited:\n{self._node.log_tail()}")
            return re.search(r"(?m)^listening 127\.0\.0\.1:(\d+)\n", self._node.log.read_text("utf-8", "replace"))

        self._node.port = int(eventually("the driver prints `listening 127.0.0.1:PORT`", find_port)[1])

    @property
    def endpoints(self) -> str:
        """The address of the fake."""
        return self._node.endpoint

    def leader(self) -> Node:
        """Returns the fake, which does not need to implement `GET /v1/cluster`."""
        return self._node

    def set_outage(self, outage: str) -> None:
        """Starts an outage, or ends it for `none`, and waits until the driver has done so."""
        process, confirmation = self._node.process, f"outage {outage}\n".encode()
        assert process is not None and process.stdin is not None, "the driver runs, with a pipe as its input"
        earlier = self._node.log.read_bytes().count(confirmation)
        process.stdin.write(f"{outage}\n".encode())
        process.stdin.flush()
        eventually(
            f"the driver prints `outage {outage}`", lambda: self._node.log.read_bytes().count(confirmation) > earlier
        )

    def close(self) -> None:
        """Closes the driver's input, and checks that it exits."""
        try:
            if self._node.process is not None:
                self._node.process.communicate(timeout=EXIT_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            sys.exit(f"`{self._driver.name} serve-fake` did not exit after its standard input was closed")
        finally:
            super().close()
