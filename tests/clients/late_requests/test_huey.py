"""huey releases a task lock with `HDEL`, which does not say whose lock it means."""

from concurrent.futures import ThreadPoolExecutor

from huey import RedisHuey
from huey.api import TaskLock
from huey.exceptions import TaskLockedException
from redis.backoff import ExponentialBackoff
from redis.retry import Retry

import redis
from paused_node import LateRequestTest
from testbed import HOST, TIMEOUT_S, Node


class HueyTest(LateRequestTest):
    def test_late_release_at_follower_leaves_next_holder_its_lock(self) -> None:
        self.check_late_release(self.cluster.follower())

    def test_late_release_at_leader_leaves_next_holder_its_lock(self) -> None:
        self.check_late_release(self.cluster.leader())

    def check_late_release(self, node: Node) -> None:
        first, second, third = (self.create_worker_lock() for _ in range(3))
        late_node = self.route_to(node)
        first.acquire()

        # The release uses the connection of the acquire, so no handshake precedes it.
        late_node.pause()
        executor = ThreadPoolExecutor()
        self.addCleanup(executor.shutdown, wait=False)
        release = executor.submit(first.release)
        late_node.wait_for_request()
        late_node.fail_over()
        self.assertTrue(release.result(TIMEOUT_S), "the retry of the release found no lock")

        with second:
            self.assertFalse(can_acquire(third), "two workers hold the lock before the node has resumed")
            late_node.resume()
            self.assertFalse(can_acquire(third), "the late release has ended the lock of the second worker")
        self.assertTrue(can_acquire(third), "the lock is still held after the second worker has released it")

    def create_worker_lock(self) -> TaskLock:
        """Returns the task lock of a new worker, with the retry options of docs/protocols/redis.md."""
        # With this timeout, it is HAProxy that closes the connection to the paused node.
        pool = redis.ConnectionPool(
            host=HOST,
            port=self.balancer.redis_port,
            socket_timeout=TIMEOUT_S,
            retry=Retry(ExponentialBackoff(), 10),
            retry_on_error=[redis.ConnectionError],
        )
        self.addCleanup(pool.disconnect)
        return RedisHuey("tasks", connection_pool=pool).lock_task("import")


def can_acquire(lock: TaskLock) -> bool:
    try:
        with lock:
            return True
    except TaskLockedException:
        return False
