"""portalocker: the only subscriber of a channel holds the lock."""

from __future__ import annotations

from collections.abc import Iterator

import portalocker
import pytest

import redis
from conftest import HOST, PORT, TEST_TIMEOUT
from testbed import ONE_THREAD, STABLE_TIMEOUTS, Cluster, Node, eventually


def test_one_subscriber_holds_the_lock(name: str) -> None:
    def lock(timeout: float) -> portalocker.RedisLock:
        connection = redis.Redis(HOST, PORT, decode_responses=True)
        return portalocker.RedisLock(name, connection, timeout=timeout)

    with lock(20), pytest.raises(portalocker.exceptions.AlreadyLocked):
        lock(1).acquire(fail_when_locked=True)
    with lock(20):
        pass


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(ONE_THREAD | STABLE_TIMEOUTS) as cluster:
        cluster.start()
        yield cluster


def lock_at(node: Node, name: str) -> portalocker.RedisLock:
    connection = redis.Redis("127.0.0.1", node.redis_port, decode_responses=True, socket_timeout=TEST_TIMEOUT)
    return portalocker.RedisLock(name, connection, timeout=TEST_TIMEOUT, interrupt_on_lost=False)


def test_acquire_of_free_lock_fails_while_another_node_is_down(cluster: Cluster, name: str) -> None:
    stopped = cluster.follower()
    stopped.stop()

    message = f"the outcome is unknown: node {stopped.id} did not report its clients"
    with pytest.raises(redis.ResponseError, match=message):
        lock_at(cluster.leader(), name).acquire()


def test_holder_loses_lock_when_its_node_stops(cluster: Cluster, name: str) -> None:
    node = cluster.follower()
    lock = lock_at(node, name)

    with pytest.raises(portalocker.exceptions.LockLostError), lock:
        node.stop()
        eventually("the holder has detected the loss", lambda: lock.lost)
