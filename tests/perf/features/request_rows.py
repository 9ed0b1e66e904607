"""The rows whose size is that of the request, or the number of clients that it concerns."""

import collections
import contextlib
import gzip
import json
import time
import zlib
from collections.abc import Callable

from bed import Bed, Cost, Scenario, row
from connections import Command, Http, Redis, Request, check, check_equal
from meter import Meter

#: The usual release script, which a node recognizes and runs without Lua.
RELEASE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"
#: A reentrant lock, which needs the interpreter.
ENTER = """if redis.call('exists', KEYS[1]) == 1 and redis.call('hexists', KEYS[1], ARGV[1]) == 0 then return 0 end
local depth = redis.call('hincrby', KEYS[1], ARGV[1], 1)
redis.call('pexpire', KEYS[1], 3600000)
return depth"""
LEAVE = """local depth = redis.call('hincrby', KEYS[1], ARGV[1], -1)
if depth <= 0 then redis.call('del', KEYS[1]) end
return depth"""

#: The requests that a client has in flight on a multiplexed connection.
BURST = 64

#: Returns the commands for a key, each with its expected reply. The second argument has the scripts' hashes.
RedisJob = Callable[[str, dict[str, str]], list[tuple[Command, object]]]


class Clients(Scenario):
    """Clients with a connection and a lock each, which send their requests in lockstep."""

    unit, sizes, quick_sizes = "clients", (1, 64), (1, 3)

    def __init__(self, bed: Bed) -> None:
        super().__init__(bed)
        self.names: list[str] = []
        self.held = bed.word()
        bed.acquire_all([self.held])
        for address in (bed.redis_address, bed.peer_redis[0].address):
            with Redis(address) as redis:
                check_equal(redis.call("SET", self.name, self.held), "OK")

    def grow(self, size: int) -> None:
        self.names += [self.bed.word() for _ in range(size - self.size)]
        self.connections = [self.bed.connect() for _ in range(size)]

    @row("redis/pair", peer="Redis")
    def redis_pair(self) -> Cost:
        """`SET NX` and the usual release script."""
        return self.beside_redis(self.pair_commands)

    @row("redis/scripts", peer="Redis")
    def scripts(self) -> Cost:
        """A pair of scripts that the node does not recognize."""
        return self.beside_redis(
            lambda key, sha: [(("EVALSHA", sha[ENTER], "1", key, "v"), 1), (("EVALSHA", sha[LEAVE], "1", key, "v"), 0)]
        )

    @row("redis/failed-set", peer="Redis")
    def failed_set(self) -> Cost:
        """`SET NX` of an existing key."""
        return self.beside_redis(lambda key, _: [(("SET", self.name, key, "NX", "PX", "30000"), None)])

    @row("redis/get", peer="Redis")
    def get(self) -> Cost:
        """`GET`."""
        return self.beside_redis(lambda _key, _: [(("GET", self.name), self.held)])

    @row("http/pairs", peer="Redis")
    def http_pair(self) -> Cost:
        """A pair."""

        def work() -> None:
            leases = self.call_each([("POST", f"/v1/locks/{name}", self.bed.lease) for name in self.names], "lease_id")
            check_equal(self.call_each([("DELETE", f"/v1/leases/{it}", None) for it in leases], "lock"), self.names)

        return Cost(self.bed.nodes.cost(work, self.size), self.at_redis(self.pair_commands))

    @row("http/rejection", peer="Redis")
    def rejection(self) -> Cost:
        """An acquire of a held lock, without a wait."""
        requests: list[Request] = [("POST", f"/v1/locks/{self.held}", self.bed.lease)] * self.size
        expected = ["lock-held"] * self.size
        own_s = self.bed.nodes.cost(lambda: check_equal(self.call_each(requests, "type", 409), expected), self.size)
        return Cost(own_s, self.at_redis(lambda key, _: [(("SET", self.name, key, "NX", "PX", "30000"), None)]))

    @row("http/renewal", peer="an inspection")
    def renewal(self) -> Cost:
        """A renewal."""
        return self.renew(lambda method, paths: self.call_each([(method, path, None) for path in paths], "lock"))

    @row("http/multiplexed-renewal", peer="an inspection")
    def multiplexed_renewal(self) -> Cost:
        """A renewal, if the clients share a connection."""
        return self.renew(lambda method, paths: [it["lock"] for it in self.bed.call_all(method, paths)])

    def renew(self, call: Callable[[str, list[str]], list[str]]) -> Cost:
        """Compares renewals with inspections, which a quorum confirms without the log."""
        leases = self.bed.acquire_all(self.names)
        renewals, inspections = [f"/v1/leases/{it}/renew" for it in leases], [f"/v1/locks/{it}" for it in self.names]
        renewal_s = self.bed.nodes.cost(lambda: check_equal(call("POST", renewals), self.names), self.size)
        inspection_s = self.bed.nodes.cost(lambda: check_equal(call("GET", inspections), self.names), self.size)
        self.bed.release_all(leases)
        return Cost(renewal_s, inspection_s)

    def call_each(self, requests: list[Request], field: str, status: int = 200) -> list[str]:
        """Sends a request on each connection, and returns a field of each response."""
        for connection, request in zip(self.connections, requests, strict=True):
            connection.send(request)
        return [json.loads(connection.read(status))[field] for connection in self.connections]

    def pair_commands(self, key: str, sha: dict[str, str]) -> list[tuple[Command, object]]:
        return [(("SET", key, "v", "NX", "PX", "3600000"), "OK"), (("EVALSHA", sha[RELEASE], "1", key, "v"), 1)]

    def beside_redis(self, job: RedisJob) -> Cost:
        return Cost(self.redis_cost(job, self.bed.redis_address, self.bed.nodes), self.at_redis(job))

    def at_redis(self, job: RedisJob) -> float:
        server, meter = self.bed.peer_redis
        return self.redis_cost(job, server.address, meter)

    def redis_cost(self, job: RedisJob, address: str, meter: Meter) -> float:
        with contextlib.ExitStack() as cleanup:
            clients = [cleanup.enter_context(Redis(address)) for _ in self.names]
            hashes = {script: clients[0].call("SCRIPT", "LOAD", script) for script in (RELEASE, ENTER, LEAVE)}
            steps = list(zip(*(job(name, hashes) for name in self.names), strict=True))

            def work() -> None:
                for step in steps:
                    for client, (command, _) in zip(clients, step, strict=True):
                        client.send(command)
                    check_equal([client.read() for client in clients], [reply for _, reply in step])

            return meter.cost(work, self.size)


class Watchers(Scenario):
    """Watchers of one prefix, and as many subscribers of a channel in Redis. Each must get every event."""

    unit, sizes, quick_sizes = "watchers", (10, 1_000), (1, 3)

    def __init__(self, bed: Bed) -> None:
        super().__init__(bed)
        self.watchers: list[Http] = []
        self.subscribers: list[Redis] = []

    def grow(self, size: int) -> None:
        for _ in range(size - self.size):
            self.watchers.append(self.bed.connect().open_stream(("GET", f"/v1/watch?prefix={self.name}/", None)))
            self.subscribers.append(self.bed.cleanup.enter_context(Redis(self.bed.peer_redis[0].address)))
            check_equal(self.subscribers[-1].call("SUBSCRIBE", "events"), ["subscribe", "events", 1])

    @row("http/event", peer="Redis `PUBLISH`", is_linear=True)
    def single_event(self) -> Cost:
        """An event, including the request that causes it."""
        return self.fan_out(1)

    @row("http/event-in-burst", peer="Redis `PUBLISH`", is_linear=True)
    def event_in_burst(self) -> Cost:
        """An event in a burst of 64, including its request."""
        return self.fan_out(BURST)

    def fan_out(self, events: int) -> Cost:
        names = [f"{self.name}/{number}" for number in range(events)]

        def receive(streams: list[Http] | list[Redis]) -> None:
            for stream in streams:
                for _ in names:
                    stream.skip_to(f'"{self.name}/')

        def change_locks() -> None:
            leases = self.bed.acquire_all(names)
            receive(self.watchers)
            self.bed.release_all(leases)
            receive(self.watchers)

        def publish(publisher: Redis) -> None:
            # A message is about as long as an event.
            publisher.pipeline([("PUBLISH", "events", f'"{name}"'.ljust(150)) for name in names], self.size)
            receive(self.subscribers)

        server, meter = self.bed.peer_redis
        with Redis(server.address) as redis:
            return Cost(self.bed.nodes.cost(change_locks, 2 * events), meter.cost(lambda: publish(redis), events))


class Waiters(Scenario):
    """A queue of waiters that follow their positions. A new waiter replaces each one that gets the lock."""

    unit, sizes, quick_sizes = "waiters", (10, 1_000), (1, 3)

    def __init__(self, bed: Bed) -> None:
        super().__init__(bed)
        self.queue: collections.deque[Http] = collections.deque()
        [self.lease_id] = bed.acquire_all([self.name])

    def grow(self, size: int) -> None:
        for _ in range(size - self.size):
            self.enqueue()

    @row("http/hand-over")
    def rapid_hand_over(self) -> Cost:
        """A hand-over and a new waiter, in rapid succession."""
        return Cost(self.bed.nodes.cost(self.hand_over))

    @row("http/slow-hand-over", is_linear=True)
    def slow_hand_over(self) -> Cost:
        """A hand-over and a new waiter once per second, so that every waiter gets its new position."""

        def work() -> None:
            self.hand_over()
            time.sleep(0 if self.bed.plan.is_quick else 1.1)

        return Cost(self.bed.nodes.cost(work))

    def enqueue(self) -> None:
        request = ("POST", f"/v1/locks/{self.name}", self.bed.lease | {"wait_ms": 3_600_000})
        self.queue.append(self.bed.connect().open_stream(request))
        self.queue[-1].skip_to("event: queued")

    def hand_over(self) -> None:
        self.bed.http.call("DELETE", f"/v1/leases/{self.lease_id}")
        with self.queue.popleft() as first:
            first.skip_to("event: granted")
            self.lease_id = json.loads(first.skip_to("data:").removeprefix(b"data:"))["lease_id"]
        self.enqueue()


class Holders(Scenario):
    unit, sizes, quick_sizes = "holders", (100, 10_000), (2, 20)

    def grow(self, size: int) -> None:
        self.acquire_permits(size - self.size)

    @row("http/semaphore-pair", peer="an exclusive lock")
    def semaphore_pair(self) -> Cost:
        """A pair of a semaphore, in bursts of 64."""
        bed, names = self.bed, [self.bed.word() for _ in range(BURST)]
        semaphore_s = bed.nodes.cost(lambda: bed.release_all(self.acquire_permits(BURST)), BURST)
        return Cost(semaphore_s, bed.nodes.cost(lambda: bed.release_all(bed.acquire_all(names)), BURST))

    def acquire_permits(self, count: int) -> list[str]:
        return self.bed.acquire_all([self.name] * count, mode="permits", limit=100_000)


class MultiLock(Scenario):
    unit, sizes, quick_sizes = "locks in the request", (6, 60), (2, 4)

    @row("http/multi-lock-pair", peer="one lock", is_linear=True)
    def multi_lock_pair(self) -> Cost:
        """An atomic acquire of multiple locks, and their releases."""
        names = [self.bed.word() for _ in range(self.size)]
        return Cost(self.bed.nodes.cost(lambda: self.pair(names)), self.bed.nodes.cost(lambda: self.pair(names[:1])))

    def pair(self, names: list[str]) -> None:
        request = self.bed.lease | {"locks": [{"name": name} for name in names]}
        leases = self.bed.http.call("POST", "/v1/locks", request)["leases"]
        check_equal([lease["lock"] for lease in leases], names)
        self.bed.release_all(lease["lease_id"] for lease in leases)


class Terraform(Scenario):
    """A state whose resources have the same structure and random IDs. The peer is zlib at level 6."""

    unit, sizes, quick_sizes = "kB", (100, 10_000), (2, 20)

    def grow(self, size: int) -> None:
        def resource() -> dict[str, object]:
            attributes = {"id": self.bed.rng.randbytes(16).hex(), "input": self.bed.word(), "triggers_replace": None}
            instance = {"schema_version": 0, "attributes": attributes, "sensitive_attributes": []}
            return {"mode": "managed", "type": "terraform_data", "name": self.bed.word(), "instances": [instance]}

        def encode(resources: int) -> bytes:
            state = {"version": 4, "serial": 1, "lineage": self.name}
            return json.dumps(state | {"resources": [resource() for _ in range(resources)]}, indent=2).encode()

        self.state = encode(size * 1_000 * 100 // len(encode(100)))
        self.path = f"/terraform/{self.name}"
        self.zlib = Meter(self.bed.plan, time.process_time)
        self.store()

    @row("terraform/write", peer="zlib", is_linear=True)
    def write(self) -> Cost:
        """A write of the state."""
        own_s = self.bed.nodes.cost(self.store)
        self.fetch("")
        return Cost(own_s, self.zlib.cost(lambda: zlib.compress(self.state, 6)))

    @row("terraform/read", peer="zlib", is_linear=True)
    def read(self) -> Cost:
        """A read by a client that accepts gzip, as Terraform does."""
        return self.read_with("accept-encoding: gzip\r\n")

    @row("terraform/read-uncompressed", peer="zlib", is_linear=True)
    def read_uncompressed(self) -> Cost:
        """A read by a client that does not accept gzip."""
        return self.read_with("")

    def store(self) -> None:
        # Each write has a new serial number, as after `terraform apply`.
        head, _, tail = self.state.partition(b'"serial": ')
        serial, _, tail = tail.partition(b",")
        self.state = b'%b"serial": %d,%b' % (head, int(serial) + 1, tail)
        self.bed.http.send(("POST", self.path, self.state))
        self.bed.http.read()

    def fetch(self, headers: str) -> None:
        body = self.bed.http.get(self.path, headers)
        check((gzip.decompress(body) if headers and body[0] == 0x1F else body) == self.state, "the state differs")

    def read_with(self, headers: str) -> Cost:
        compressed = zlib.compress(self.state, 6)
        own_s = self.bed.nodes.cost(lambda: self.fetch(headers))
        return Cost(own_s, self.zlib.cost(lambda: zlib.decompress(compressed)))
