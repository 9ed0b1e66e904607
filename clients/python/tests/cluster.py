"""A real cluster on free loopback ports, for the tests that need one: `oarlock dev`.

`OARLOCK_BIN` names the program. The cluster starts with the first test that asks for it, and stops
with this process.
"""

from __future__ import annotations

import atexit
import functools
import os
import subprocess
import unittest
import uuid

BINARY = os.environ.get("OARLOCK_BIN", "")


class WithCluster(unittest.TestCase):
    """A test that needs a cluster, which other tests use as well: each takes names of its own."""

    def setUp(self) -> None:
        if not BINARY:
            self.skipTest("OARLOCK_BIN does not name the program `oarlock`")
        self.endpoints = endpoints()
        self.name = f"test/{uuid.uuid4()}"


@functools.cache
def endpoints() -> str:
    """Starts the cluster, and returns the endpoints of its nodes."""
    # A build with faults inside serves only where this is set.
    environment = {**os.environ, "OARLOCK_PROOF": "1"}
    # `oarlock dev` ends if a port is busy. A check here could not keep the ports free until then.
    for number in range(10):
        # Below the ports that the kernel gives to connections.
        base = 10_000 + (os.getpid() + number * 37) % 160 * 30
        command = [BINARY, "dev", "--port-base", str(base)]
        dev = subprocess.Popen(
            command, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        )
        atexit.register(_stop, dev)
        if any("Ctrl-C" in line for line in dev.stdout):
            return ",".join(f"127.0.0.1:{base + offset}" for offset in (0, 10, 20))
    raise AssertionError(f"{command} ended with {dev.wait()}")


def _stop(dev: subprocess.Popen) -> None:
    # Also where a test was forked: a child must not stop the cluster of its parent.
    if dev.poll() is None:
        dev.terminate()
    dev.wait(30)
    dev.stdout.close()
