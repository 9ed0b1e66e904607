"""Shared fixtures for the Python clients. `OARLOCK_REDIS` lists the servers as `host:port,…`."""

from __future__ import annotations

import os
import uuid

import pytest

#: All nodes of the cluster, or a single server.
ADDRESSES = [
    (host, int(port)) for host, port in (each.rsplit(":", 1) for each in os.environ["OARLOCK_REDIS"].split(","))
]
HOST, PORT = ADDRESSES[0]

#: Timeout in seconds of a connection or a wait. It is generous, for slow hosts.
TEST_TIMEOUT = 20.0


@pytest.fixture
def name() -> str:
    """A lock name that is unique to this test."""
    return f"lock:{uuid.uuid4()}"
