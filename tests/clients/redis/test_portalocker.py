"""portalocker: the only subscriber of a channel holds the lock, so all clients must use the same
node.
"""

from __future__ import annotations

import portalocker
import pytest
import redis
from conftest import HOST, PORT


def test_one_subscriber_holds_the_lock(name: str) -> None:
    def lock(timeout: float) -> portalocker.RedisLock:
        connection = redis.Redis(HOST, PORT, decode_responses=True)
        return portalocker.RedisLock(name, connection, timeout=timeout)

    with lock(20), pytest.raises(portalocker.exceptions.AlreadyLocked):
        lock(1).acquire(fail_when_locked=True)
    with lock(20):
        pass
