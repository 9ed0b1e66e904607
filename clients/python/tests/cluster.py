"""A real node for the tests that need one. It starts on first use, and stops with this process."""

from __future__ import annotations

import atexit
import functools
import os
import unittest
import uuid

from oarlock.testing import DevCluster


class WithCluster(unittest.TestCase):
    """A test against the shared node. Each test uses a unique lock name."""

    def setUp(self) -> None:
        self.endpoints = _shared_cluster().endpoint
        self.name = f"test/{uuid.uuid4()}"


@functools.cache
def _shared_cluster() -> DevCluster:
    # A binary built with fault injection refuses to start without this variable.
    os.environ["OARLOCK_PROOF"] = "1"
    cluster = DevCluster()
    atexit.register(cluster.close)
    return cluster
