"""Three nodes of one build behind HAProxy, with adjustable links and disks."""

import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple, TypeVar
from urllib.parse import urlencode

from clients import CLIENTS, TIMEOUT_S, Address, Connections
from conditions import FOLLOWER, HAPROXY, LEADER, Condition
from testbed import (
    ALL_PROTOCOLS,
    ONE_THREAD,
    STABLE_TIMEOUTS,
    Cluster,
    LoadBalancer,
    SlowDisk,
    delay,
    eventually,
    send_http,
)

T = TypeVar("T")
U = TypeVar("U")

#: The limit of pages in the list of locks. Each has up to 1,000.
PAGES_MAX = 20
#: The failures in a row, without any delays, after which a client counts as broken.
CHECK_ATTEMPTS = 10


class Builds(NamedTuple):
    """The paths of the two binaries."""

    old: str
    new: str


class Deployment:
    """A cluster that starts without delays, and runs until it is closed."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._link = delay.Link()
        self._disk = SlowDisk(cluster.directory, "all")

        for node in cluster.nodes:
            node.advertised_peer_port = delay.start_proxy(cluster.cleanup, node.peer_port, self._link)
            node.launcher = self._disk.launcher
        cluster.start()
        cluster.wait_for_highest_level()

        balancer = LoadBalancer(cluster)
        cluster_id = cluster.cluster_id()
        self.nodes = {LEADER: cluster.leader(), FOLLOWER: cluster.follower()}
        self.addresses = {place: Address(cluster_id, node.port, node.redis_port) for place, node in self.nodes.items()}
        self.addresses[HAPROXY] = Address(cluster_id, balancer.http_port, balancer.redis_port)
        self._check_clients()

    def _check_clients(self) -> None:
        """Runs each client once. A client that always failed would otherwise show no difference."""
        for client in CLIENTS:
            for attempt in range(1, CHECK_ATTEMPTS + 1):
                try:
                    with Connections(self.addresses[HAPROXY]) as connections:
                        list(client.cycle(connections, f"check-{client.name}-{attempt}"))
                    break
                except Exception as error:
                    if attempt == CHECK_ATTEMPTS:
                        raise RuntimeError(f"{client.name} always fails with {self.cluster.program}") from error
                    self.cluster.wait_until_ready()

    def set_delays(self, condition: Condition) -> None:
        """Sets the delays of the links and the disks, and checks that a write takes at least that long."""
        self._link.round_trip_ms = condition.round_trip_ms
        self._link.jitter_ms = condition.jitter_ms
        self._disk.delay_syncs(condition.sync_ms)

        def acquire() -> bool:
            path = f"/v1/locks/check-{time.monotonic_ns()}"
            request = {"owner": "test", "ttl_ms": 60_000}
            return send_http(self.nodes[LEADER].endpoint, "POST", path, request, timeout_s=TIMEOUT_S).status == 200

        started_at = time.monotonic()
        eventually("the cluster commits a write", acquire)
        elapsed_ms = 1000 * (time.monotonic() - started_at)
        if elapsed_ms < condition.round_trip_ms + condition.sync_ms:
            raise RuntimeError(
                f"{self.cluster.program} bypasses the delays of {condition.name}: a write took {elapsed_ms:.0f} ms"
            )

    def has_same_leader(self) -> bool:
        """Whether the first leader is the leader now."""
        return self.cluster.leader() is self.nodes[LEADER]

    def held_locks(self) -> set[str]:
        """Returns the names of the held locks of all protocols."""
        names: set[str] = set()
        query = "limit=1000"
        for _ in range(PAGES_MAX):
            page = self.cluster.get(f"/v1/locks?{query}")
            names.update(lock["lock"] for lock in page["locks"] if lock["held"])
            if page["cursor"] is None:
                # A Terraform state is stored as a lock that stays held.
                return {name for name in names if not name.startswith("terraform-state/")}
            query = urlencode({"limit": 1000, "cursor": page["cursor"]})
        raise RuntimeError(f"the list of locks has more than {PAGES_MAX} pages")


@contextlib.contextmanager
def deploy(builds: Builds) -> Iterator[list[Deployment]]:
    """Runs a new cluster of each build until the end of the block. The old build comes first."""
    with contextlib.ExitStack() as cleanup:
        # An election on a busy host would hit only one of the clusters, and so look like a difference.
        settings = ALL_PROTOCOLS | ONE_THREAD | STABLE_TIMEOUTS
        clusters = [cleanup.enter_context(Cluster(settings, program=program)) for program in builds]
        yield concurrently(Deployment, clusters)


def concurrently(function: Callable[[T], U], arguments: Iterable[T]) -> list[U]:
    """Calls the function for both builds at the same time, so that the host's load affects them alike."""
    with ThreadPoolExecutor(len(Builds._fields)) as threads:
        return list(threads.map(function, arguments))
