"""Passes one lock on among many waiters, in each protocol, and measures what one hand-over costs.

The holder releases the lock as soon as it has it, and waits again, so the number of waiters stays the
same. They are spread over all nodes.

In the protocols without a queue, the node does not choose the next holder. Every waiter then tries
after every release, which is the worst case. These attempts grow with the crowd whatever the node does,
so they are reported too. Their cost must not grow, and they must not need a log entry each.
"""

import asyncio
import contextlib
import itertools
import json
import resource
import statistics
import time
import uuid
from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import load
from load import MeasurementError
from testbed import HOST, TIMEOUT_S, Cluster, Node, encode_redis, eventually_async, in_thread

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]

#: Longer than any measurement, so that no lease expires and no wait times out.
LONG_MS = 600_000
#: Waiters join in groups of this size, so that joining does not overload a slow host.
JOINING_MAX = 50

UPGRADE = b"GET /v1/calls HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: oarlock-calls\r\n\r\n"

#: Releases a lock and wakes one waiter, in the manner of python-redis-lock.
RELEASE_AND_PUSH = "redis.call('del', KEYS[1], KEYS[2]) return redis.call('lpush', KEYS[2], 1)"
#: Acquire and release a lock that is a hash, and wake all waiters, in the manner of Redisson.
ACQUIRE_HASH = "if redis.call('exists', KEYS[1]) == 1 then return 0 end return redis.call('hset', KEYS[1], ARGV[1], 1)"
RELEASE_AND_PUBLISH = "redis.call('hdel', KEYS[1], ARGV[1]) return redis.call('publish', KEYS[1], 0)"


@dataclass
class Crowd:
    """What the clients of one measurement share."""

    lock: str
    cleanup: contextlib.ExitStack
    attempts: int = 0
    #: The clients that have been granted the lock, or the error of one that has failed.
    grants: "asyncio.Queue[Client | Exception]" = field(default_factory=asyncio.Queue)
    #: One event for each client that polls.
    pollers: list[asyncio.Event] = field(default_factory=list)
    multiplexed: "dict[Node, MultiplexedConnection]" = field(default_factory=dict)

    async def connect(self, port: int) -> Connection:
        reader, writer = await asyncio.open_connection(HOST, port)
        self.cleanup.callback(writer.close)
        return reader, writer


def encode_http(method: str, path: str, body: object = None, header: str = "accept: */*") -> bytes:
    text = "" if body is None else json.dumps(body)
    return f"{method} {path} HTTP/1.1\r\nhost: {HOST}\r\n{header}\r\ncontent-length: {len(text)}\r\n\r\n{text}".encode()


@dataclass(frozen=True)
class Response:
    status: int
    headers: dict[str, str]
    body: Any

    @staticmethod
    async def read(reader: asyncio.StreamReader) -> "Response":
        status_line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        text = await reader.readexactly(int(headers.get("content-length", 0)))
        return Response(int(status_line.split()[1]), headers, json.loads(text) if text.startswith(b"{") else text)

    def expect_success(self) -> Any:  # noqa: ANN401
        if self.status != 200:
            raise MeasurementError(f"a request failed with status {self.status}: {self.body}")
        return self.body


async def read_redis(reader: asyncio.StreamReader) -> object:
    """Reads one reply. A status, an integer and a string are all returned as bytes."""
    line = await reader.readuntil(b"\r\n")
    kind, text = line[:1], line[1:-2]
    if kind == b"-":
        raise MeasurementError(f"a Redis command failed: {text.decode()}")
    if kind in b"+:":
        return text
    if text == b"-1":
        return None
    if kind == b"$":
        return (await reader.readexactly(int(text) + 2))[:-2]
    return [await read_redis(reader) for _ in range(int(text))]


class Client(ABC):
    """One client of the lock, with a connection of its own."""

    is_redis = False
    connection: Connection

    def __init__(self, crowd: Crowd, node: Node) -> None:
        self.crowd = crowd
        self.node = node
        self.name = uuid.uuid4().hex

    async def connect(self) -> None:
        self.connection = await self.crowd.connect(self.node.redis_port if self.is_redis else self.node.port)

    async def http(self, method: str, path: str, body: object = None) -> Response:
        reader, writer = self.connection
        writer.write(encode_http(method, path, body))
        return await Response.read(reader)

    async def redis(self, *words: str) -> object:
        reader, writer = self.connection
        writer.write(encode_redis(*words))
        return await read_redis(reader)

    async def wait_for_turn(self) -> None:
        """Acquires the lock, and reports the result to the crowd."""
        try:
            await self.acquire()
            self.crowd.grants.put_nowait(self)
        except (MeasurementError, OSError, EOFError) as error:
            self.crowd.grants.put_nowait(error)

    @staticmethod
    def count_waiters(cluster: Cluster, _crowd: Crowd) -> float:
        """Returns the number of clients that have started to wait."""
        return load.metric(cluster.leader(), "oarlock_leases_waiting")

    @abstractmethod
    async def acquire(self) -> None:
        """Returns once the client holds the lock."""

    @abstractmethod
    async def release(self) -> None:
        """Returns once the node has confirmed the release."""


class HttpClient(Client):
    """Waits in the queue, with one request."""

    lease_id = ""

    def new_request(self) -> tuple[str, dict[str, object]]:
        self.crowd.attempts += 1
        body = {"owner": self.name, "ttl_ms": LONG_MS, "wait_ms": LONG_MS, "request_id": str(uuid.uuid4())}
        return f"/v1/locks/{self.crowd.lock}", body | {"grace_ms": 30_000}

    async def acquire(self) -> None:
        self.lease_id = (await self.http("POST", *self.new_request())).expect_success()["lease_id"]

    async def release(self) -> None:
        (await self.http("DELETE", f"/v1/leases/{self.lease_id}")).expect_success()


class StreamClient(HttpClient):
    """Waits in the queue, and is sent its position."""

    async def acquire(self) -> None:
        reader, writer = await self.crowd.connect(self.node.port)
        writer.write(encode_http("POST", *self.new_request(), "accept: text/event-stream"))
        if b" 200 " not in (status_line := await reader.readuntil(b"\n")):
            raise MeasurementError(f"a wait failed: {status_line!r}")

        while (line := await reader.readuntil(b"\n")) != b"event: granted\n":
            if line == b"event: refused\n":
                raise MeasurementError(f"a wait failed: {await reader.readline()!r}")
        self.lease_id = json.loads((await reader.readline()).removeprefix(b"data: "))["lease_id"]
        writer.close()


class MultiplexedConnection:
    """The connection that all clients of one node share."""

    def __init__(self, crowd: Crowd, connection: Connection) -> None:
        self.crowd = crowd
        self.reader, self.writer = connection
        self.numbers = itertools.count()
        self.pending: dict[int, asyncio.Future[Response]] = {}
        crowd.cleanup.callback(asyncio.create_task(self.read_responses()).cancel)

    async def read_responses(self) -> None:
        try:
            while True:
                response = await Response.read(self.reader)
                self.pending.pop(int(response.headers["oarlock-call"])).set_result(response)
        except (OSError, EOFError, KeyError) as error:
            self.crowd.grants.put_nowait(error)

    async def http(self, method: str, path: str, body: object = None) -> Response:
        number = next(self.numbers)
        response = self.pending[number] = asyncio.get_running_loop().create_future()
        self.writer.write(encode_http(method, path, body, f"oarlock-call: {number}"))
        return await asyncio.shield(response)


class MultiplexedClient(HttpClient):
    """Joins the queue on a shared connection, and continues a long wait on its own, as the libraries do."""

    async def connect(self) -> None:
        await super().connect()
        if self.node not in self.crowd.multiplexed:
            reader, writer = await self.crowd.connect(self.node.port)
            writer.write(UPGRADE)
            if (response := await Response.read(reader)).status != 101:
                raise MeasurementError(f"the node did not switch to a multiplexed connection: {response}")
            self.crowd.multiplexed[self.node] = MultiplexedConnection(self.crowd, (reader, writer))

    async def acquire(self) -> None:
        request = self.new_request()
        response = await self.crowd.multiplexed[self.node].http("POST", *request)
        if response.status != 200:
            response = await self.http("POST", *request)
        self.lease_id = response.expect_success()["lease_id"]

    async def release(self) -> None:
        (await self.crowd.multiplexed[self.node].http("DELETE", f"/v1/leases/{self.lease_id}")).expect_success()


class BlockingPopClient(Client):
    """Waits in BLPOP for the signal of a release."""

    is_redis = True

    @staticmethod
    def count_waiters(cluster: Cluster, _crowd: Crowd) -> float:
        return count_streams(cluster)

    async def acquire(self) -> None:
        while True:
            self.crowd.attempts += 1
            if await self.redis("SET", self.crowd.lock, self.name, "NX"):
                return
            await self.redis("BLPOP", f"{self.crowd.lock}:signal", "0")

    async def release(self) -> None:
        await self.redis("EVAL", RELEASE_AND_PUSH, "2", self.crowd.lock, f"{self.crowd.lock}:signal")


class PollingClient(Client):
    """Tries to acquire the lock after each release."""

    def __init__(self, crowd: Crowd, node: Node) -> None:
        super().__init__(crowd, node)
        self.is_due = asyncio.Event()
        self.is_due.set()

    async def connect(self) -> None:
        await super().connect()
        self.crowd.pollers.append(self.is_due)

    @staticmethod
    def count_waiters(_cluster: Cluster, crowd: Crowd) -> float:
        return crowd.attempts - 1

    async def acquire(self) -> None:
        has_lock = False
        while not has_lock:
            await self.is_due.wait()
            self.is_due.clear()
            has_lock = await self.try_acquire()
            self.crowd.attempts += 1

    @abstractmethod
    async def try_acquire(self) -> bool:
        """Returns whether the lock was free, and is now held."""


class SubscriberClient(PollingClient):
    """Learns of a release from a published message."""

    is_redis = True

    async def connect(self) -> None:
        self.connection = await self.crowd.connect(self.node.redis_port)
        reader, writer = await self.crowd.connect(self.node.redis_port)
        writer.write(encode_redis("SUBSCRIBE", self.crowd.lock))
        await read_redis(reader)
        self.crowd.cleanup.callback(asyncio.create_task(self.read_messages(reader)).cancel)

    async def read_messages(self, reader: asyncio.StreamReader) -> None:
        try:
            while await read_redis(reader):
                self.is_due.set()
        except (MeasurementError, OSError, EOFError) as error:
            self.crowd.grants.put_nowait(error)

    async def try_acquire(self) -> bool:
        return await self.redis("EVAL", ACQUIRE_HASH, "1", self.crowd.lock, self.name) == b"1"

    async def release(self) -> None:
        await self.redis("EVAL", RELEASE_AND_PUBLISH, "1", self.crowd.lock, self.name)


class LockgateClient(PollingClient):
    handle: object = None

    async def try_acquire(self) -> bool:
        body = (await self.http("POST", "/lockgate/figures/acquire", {"lockName": self.crowd.lock})).expect_success()
        if body["err"] and body["err"] != "should wait":
            raise MeasurementError(f"an acquire failed: {body}")
        self.handle = body["lockHandle"]
        return not body["err"]

    async def release(self) -> None:
        body = (await self.http("POST", "/lockgate/figures/release", {"lockHandle": self.handle})).expect_success()
        if body["err"]:
            raise MeasurementError(f"a release failed: {body}")


class TrackerClient(PollingClient):
    lock_id = ""

    async def try_acquire(self) -> bool:
        response = await self.http("POST", "/api/v1alpha1/lock", {"service": self.crowd.lock, "who": self.name})
        if "existingLock" in response.body:
            return False
        self.lock_id = response.expect_success()["id"]
        return True

    async def release(self) -> None:
        (await self.http("GET", f"/api/v1alpha1/unlock/{self.lock_id}")).expect_success()


class TerraformClient(PollingClient):
    async def try_acquire(self) -> bool:
        response = await self.http("LOCK", f"/terraform/{self.crowd.lock}", {"ID": self.name})
        if response.status == 423:
            return False
        response.expect_success()
        return True

    async def release(self) -> None:
        (await self.http("UNLOCK", f"/terraform/{self.crowd.lock}", {"ID": self.name})).expect_success()


PROTOCOLS: dict[str, type[Client]] = {
    "HTTP": HttpClient,
    "HTTP stream": StreamClient,
    "multiplexed": MultiplexedClient,
    "Redis BLPOP": BlockingPopClient,
    "Redis pub/sub": SubscriberClient,
    "lockgate": LockgateClient,
    "Tracker": TrackerClient,
    "Terraform": TerraformClient,
}


def count_streams(cluster: Cluster) -> float:
    return sum(load.metric(node, 'oarlock_limit_used{limit="streams"}') for node in cluster.nodes)


def cpu_ms(cluster: Cluster) -> float:
    """Returns the CPU time of all nodes. Their own metric has only a resolution of 10 ms."""
    processes = [Path(f"/proc/{node.process.pid}") for node in cluster.nodes if node.process is not None]
    threads = (path for process in processes for path in process.glob("task/*/schedstat"))
    return sum(int(path.read_text().split()[0]) for path in threads) / 1e6


def count_entries(cluster: Cluster) -> float:
    return load.metric(cluster.leader(), "oarlock_log_last_index")


async def gather_crowd(cluster: Cluster, crowd: Crowd, kind: type[Client], waiters: int) -> Client:
    """Connects the clients, and returns the first holder once all others wait."""
    clients = [kind(crowd, node) for node in itertools.islice(itertools.cycle(cluster.nodes), waiters + 1)]
    for client in clients:
        await client.connect()
    await clients[0].acquire()

    for first in range(1, len(clients), JOINING_MAX):
        for client in clients[first : first + JOINING_MAX]:
            crowd.cleanup.callback(asyncio.create_task(client.wait_for_turn()).cancel)

        async def have_joined(count: int = min(first + JOINING_MAX - 1, waiters)) -> bool:
            # The hand-overs report an error of a client.
            return not crowd.grants.empty() or await in_thread(kind.count_waiters, cluster, crowd) >= count

        await eventually_async("the clients wait", have_joined)
    return clients[0]


async def pass_on(cluster: Cluster, kind: type[Client], waiters: int, hand_overs: int) -> str:
    """Measures hand-overs among this many waiters, and returns the cells of a row of the table."""
    with contextlib.ExitStack() as cleanup:
        crowd = Crowd(uuid.uuid4().hex, cleanup)
        holder = await gather_crowd(cluster, crowd, kind, waiters)

        entries_before, attempts_before, cpu_before_ms = count_entries(cluster), crowd.attempts, cpu_ms(cluster)
        latencies_ms = []
        for _ in range(hand_overs):
            started_at = time.monotonic()
            await holder.release()
            for poller in crowd.pollers:
                poller.set()
            granted = await asyncio.wait_for(crowd.grants.get(), TIMEOUT_S)
            if isinstance(granted, Exception):
                raise MeasurementError(f"a waiter failed: {granted!r}")
            latencies_ms.append(1_000 * (time.monotonic() - started_at))

            cleanup.callback(asyncio.create_task(holder.wait_for_turn()).cancel)
            holder = granted

        cpu, attempts = cpu_ms(cluster) - cpu_before_ms, crowd.attempts - attempts_before
        entries = count_entries(cluster) - entries_before

    return (
        f"{statistics.median(latencies_ms):,.1f} | {entries / hand_overs:.1f} | {attempts / hand_overs:,.1f} | "
        f"{cpu / hand_overs:,.1f} | {cpu / attempts:.2f}"
    )


def measure(cluster: Cluster, protocol: str, waiters: int, hand_overs: int) -> str:
    """Returns one row of the table whose head is `TABLE_HEAD`."""
    # A subscriber has two connections, and shells often allow only 1,024.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    cells = asyncio.run(pass_on(cluster, PROTOCOLS[protocol], waiters, hand_overs))
    return f"| {protocol} | {waiters:,} | {cells} |"


TABLE_HEAD = (
    "| Protocol | Waiters | Median ms | Log entries | Attempts | CPU ms of all nodes | CPU ms per attempt |\n"
    "|---|---|---|---|---|---|---|"
)
