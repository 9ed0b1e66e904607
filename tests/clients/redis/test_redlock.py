"""redlock-py with a single address. The nodes of a cluster share all keys, so they are not
independent Redlock instances.
"""

from __future__ import annotations

from redlock import Lock, Redlock

import redis
from conftest import HOST, PORT

SERVERS = [{"host": HOST, "port": PORT}]


def test_only_one_client_holds_a_lock(name: str) -> None:
    first, second = Redlock(SERVERS), Redlock(SERVERS, retry_count=1, retry_delay=0.01)
    lock = first.lock(name, 60_000)
    assert 50_000 < lock.validity < 60_000
    assert second.lock(name, 60_000) is False
    second.unlock(Lock(0, name, b"of a stranger"))
    with redis.Redis(**SERVERS[0]) as client:
        assert client.get(name) == lock.key
    first.unlock(lock)
    assert second.lock(name, 60_000)


def test_expired_lock_is_free(name: str) -> None:
    first, second = Redlock(SERVERS), Redlock(SERVERS, retry_count=1000, retry_delay=0.01)
    lost = first.lock(name, 200)
    assert lost
    lock = second.lock(name, 60_000)
    assert lock
    first.unlock(lost)
    assert not Redlock(SERVERS, retry_count=1, retry_delay=0.01).lock(name, 60_000)
