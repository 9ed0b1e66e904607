"""The four kinds of data that are rewritten, and the locks that are held beside them.

A writer owns a few keys and one connection. Each of its batches replaces the data of all those keys,
and can be sent again after an unknown outcome.
"""

import base64
import json
import random
import time
import urllib.request
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing
from typing import Any, ClassVar

from connection import Connection, Reply, encode_http
from testbed import TIMEOUT_S, Cluster, Node, RejectedError, encode_redis, eventually
from usage import LiveData

DAY_MS = 86_400_000
LOCKS_PER_REQUEST_MAX = 64


class CaseError(Exception):
    """The cluster has violated a requirement."""


class RandomData:
    """Slices of one random buffer. Each starts at another offset, so no two are equal."""

    OFFSETS = 1 << 24

    def __init__(self, size: int, is_text: bool) -> None:
        data = random.Random(1).randbytes(self.OFFSETS + size)
        # LZ4 only removes repetitions, so it cannot shrink base64.
        self._data = base64.b64encode(data) if is_text else data
        self._size = size
        self._offset = 0

    def take(self) -> bytes:
        # An odd step visits every offset before it repeats one.
        self._offset = (self._offset + (self._size | 1)) % self.OFFSETS
        return self._data[self._offset : self._offset + self._size]


class Writer(ABC):
    """The writer with one number, out of `COUNT` that work concurrently."""

    COUNT: ClassVar[int]
    KEYS_EACH: ClassVar[int] = 1
    SIZE: ClassVar[int]
    IS_TEXT: ClassVar[bool] = False
    #: The statuses with which a repeated batch may report that it was already applied.
    REPEAT_STATUSES: ClassVar[tuple[int, ...]] = ()

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.keys = [f"rewritten/{number}/{key}" for key in range(self.KEYS_EACH)]
        #: The data of each key in the last acknowledged batch.
        self.written: list[bytes] = []
        self.prepare(cluster)

    @classmethod
    @abstractmethod
    def live_data(cls) -> LiveData:
        """Returns what all writers of this kind store together."""

    @abstractmethod
    def prepare(self, cluster: Cluster) -> None:
        """Acquires whatever the writes need."""

    @abstractmethod
    def requests(self, data: list[bytes]) -> list[bytes]:
        """Encodes the batch that writes this data."""

    @abstractmethod
    def read(self, node: Node) -> list[bytes]:
        """Returns the data of each key. It is from the node's own state if the protocol allows that."""

    def connect(self, node: Node) -> Connection:
        return Connection(node.port)

    def receive(self, connection: Connection) -> Reply:
        return connection.receive_http()

    def acknowledge(self, data: list[bytes], replies: list[Reply]) -> None:
        self.written = data


class RedisWriter(Writer):
    """Sets a long string."""

    COUNT = 10
    SIZE = 1_000_000

    @classmethod
    def live_data(cls) -> LiveData:
        return LiveData(payload_bytes=cls.COUNT * cls.SIZE)

    def prepare(self, cluster: Cluster) -> None:
        pass

    def requests(self, data: list[bytes]) -> list[bytes]:
        return [encode_redis("SET", self.keys[0], data[0])]

    def read(self, node: Node) -> list[bytes]:
        with closing(self.connect(node)) as connection:
            connection.send(encode_redis("GET", self.keys[0]))
            reply = self.receive(connection)
        if reply.is_retryable:
            raise OSError(reply.body)
        return [reply.body]

    def connect(self, node: Node) -> Connection:
        return Connection(node.redis_port)

    def receive(self, connection: Connection) -> Reply:
        return connection.receive_redis()


class TerraformWriter(Writer):
    """Saves a state under its lock. The state is not JSON, because zlib would shrink any text."""

    COUNT = 4
    SIZE = 2_000_000

    @classmethod
    def live_data(cls) -> LiveData:
        return LiveData(payload_bytes=cls.COUNT * cls.SIZE, held_locks=cls.COUNT)

    def prepare(self, cluster: Cluster) -> None:
        self._lock_id = str(uuid.uuid4())
        request(cluster, "LOCK", f"/terraform/{self.keys[0]}", {"ID": self._lock_id, "Who": "writer"})

    def requests(self, data: list[bytes]) -> list[bytes]:
        return [encode_http("POST", f"/terraform/{self.keys[0]}?ID={self._lock_id}", data[0])]

    def read(self, node: Node) -> list[bytes]:
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(f"http://{node.endpoint}/terraform/{self.keys[0]}", timeout=TIMEOUT_S) as response:
            return [response.read()]


class ValueWriter(Writer):
    """Writes the values of locks that it holds.

    A node executes the requests of one connection in turn, and these are too large for a multiplexed
    connection. Only many connections therefore fill a log entry.
    """

    COUNT = 128
    KEYS_EACH = 16
    SIZE = 4096
    IS_TEXT = True

    @classmethod
    def live_data(cls) -> LiveData:
        locks = cls.COUNT * cls.KEYS_EACH
        return LiveData(value_bytes=locks * cls.SIZE, held_locks=locks)

    def prepare(self, cluster: Cluster) -> None:
        self._lease_ids = [lease["lease_id"].encode() for lease in acquire(cluster, self.keys)]

    def requests(self, data: list[bytes]) -> list[bytes]:
        return [
            encode_http("PUT", f"/v1/values/{key}", b'{"lease_id":"%b","value":"%b"}' % (lease_id, value))
            for key, lease_id, value in zip(self.keys, self._lease_ids, data, strict=True)
        ]

    def read(self, node: Node) -> list[bytes]:
        responses = (node.request("GET", f"/v1/values/{key}?consistency=stale") for key in self.keys)
        return [response.expect_success()["value"].encode() for response in responses]


class MetadataWriter(Writer):
    """Releases its locks, and acquires them again with other metadata.

    Each batch has a session of its own, so that one request releases the locks of the previous batch.
    """

    COUNT = 128
    KEYS_EACH = 16
    #: The key takes the last byte of the limit.
    SIZE = 4095
    IS_TEXT = True
    #: The locks are held, or the previous session is closed.
    REPEAT_STATUSES = (409, 410)
    SESSION: ClassVar = {"owner": "writer", "ttl_ms": DAY_MS}

    @classmethod
    def live_data(cls) -> LiveData:
        locks = cls.COUNT * cls.KEYS_EACH
        size = cls.SIZE + 1
        return LiveData(held_locks=locks, metadata_bytes=locks * size, request_metadata_bytes=size)

    def prepare(self, cluster: Cluster) -> None:
        self._previous_session_id: str = request(cluster, "POST", "/v1/sessions", self.SESSION)["session_id"]
        self._session_id: str = request(cluster, "POST", "/v1/sessions", self.SESSION)["session_id"]

    def requests(self, data: list[bytes]) -> list[bytes]:
        template = b'{"session_id":"%b","metadata":{"m":"%%b"}}' % self._session_id.encode()
        pairs = zip(self.keys, data, strict=True)
        return [
            encode_http("DELETE", f"/v1/sessions/{self._previous_session_id}"),
            *(encode_http("POST", f"/v1/locks/{key}", template % metadata) for key, metadata in pairs),
            encode_http("POST", "/v1/sessions", json.dumps(self.SESSION).encode()),
        ]

    def acknowledge(self, data: list[bytes], replies: list[Reply]) -> None:
        super().acknowledge(data, replies)
        self._previous_session_id, self._session_id = self._session_id, json.loads(replies[-1].body)["session_id"]

    def read(self, node: Node) -> list[bytes]:
        holders = list_holders(node, self.keys[0].removesuffix("0"))
        return [holders[key]["metadata"]["m"].encode() if key in holders else b"" for key in self.keys]


class Holders:
    """One lock that is renewed all the time, and any number of locks that need no renewal."""

    #: A slow host must not cost the lock, so the TTL is as long as the time limit of a wait.
    TTL_MS = int(TIMEOUT_S * 1000)
    RENEWAL_INTERVAL_S = 0.5

    def __init__(self, cluster: Cluster, count: int) -> None:
        self._cluster = cluster
        leases = acquire(cluster, ["held/renewed"], self.TTL_MS)
        self._renewal_path = f"/v1/leases/{leases[0]['lease_id']}/renew"
        for first in range(0, count, LOCKS_PER_REQUEST_MAX):
            numbers = range(first, min(first + LOCKS_PER_REQUEST_MAX, count))
            leases += acquire(cluster, [f"held/{number}" for number in numbers])
        self._tokens = {lease["lock"]: lease["token"] for lease in leases}
        #: The longest renewal, including its retries.
        self.slowest_renewal_s = 0.0

    def renew_until(self, wait_for_stop: Callable[[float], bool]) -> None:
        """Raises `CaseError` if the lease has ended."""
        while not wait_for_stop(self.RENEWAL_INTERVAL_S):
            started_at = time.monotonic()
            try:
                request(self._cluster, "POST", self._renewal_path)
            except RejectedError as error:
                raise CaseError(f"a holder has lost its lock: {error}") from error
            self.slowest_renewal_s = max(self.slowest_renewal_s, time.monotonic() - started_at)

    def count_lost(self, node: Node) -> int:
        """Returns how many of the locks no longer have their fencing tokens in the node's state."""
        tokens = {lock: holder["token"] for lock, holder in list_holders(node, "held/").items()}
        return len(self._tokens.items() - tokens.items())


def request(cluster: Cluster, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
    """Sends a request to the leader until it gets a result, and returns the response's body."""

    def send() -> list[Any]:
        return [cluster.leader().request(method, path, body).expect_success()]

    return eventually(f"the leader serves {method} {path}", send)[0]


def acquire(cluster: Cluster, locks: list[str], ttl_ms: int = DAY_MS) -> list[dict[str, Any]]:
    names = [{"name": lock} for lock in locks]
    body = {"owner": "holder", "ttl_ms": ttl_ms, "locks": names, "request_id": str(uuid.uuid4())}
    return list(request(cluster, "POST", "/v1/locks", body)["leases"])


def list_holders(node: Node, prefix: str) -> dict[str, dict[str, Any]]:
    """Returns the holder of each held lock under a prefix, from the node's own state."""
    holders: dict[str, dict[str, Any]] = {}
    path = f"/v1/locks?prefix={prefix}&limit=1000&consistency=stale"
    cursor = ""
    while True:
        page = node.request("GET", path + cursor).expect_success()
        holders |= {lock["lock"]: lock["holders"][0] for lock in page["locks"] if lock["held"]}
        if page["cursor"] is None:
            return holders
        cursor = f"&cursor={page['cursor']}"
