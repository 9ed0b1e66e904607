"""The ordinary clients of each protocol.

A client is a generator that runs one cycle: it acquires a lock with a new name, and releases it. It
yields the name of each step that it has completed, so that the caller can time the steps, and raises
after any failure. redis-py does not retry here, because a retry would hide the node's error.
"""

import contextlib
import functools
import http.client
import json
import socket
import time
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Self

from redis.backoff import NoBackoff
from redis.retry import Retry

import oarlock
import redis
from testbed import HOST, Response, encode_redis, send_http

#: The time limit of a request. A node gives up earlier, after 10 s at most.
TIMEOUT_S = 15
#: Longer than a round, so that no lock expires before the test has counted it as stuck.
TTL_S = 3600

COMPARE_AND_DELETE = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"


@dataclass(frozen=True)
class Address:
    """The ports of a node or of HAProxy, and the cluster behind them."""

    cluster_id: str
    http_port: int
    redis_port: int

    @property
    def endpoint(self) -> str:
        return f"{HOST}:{self.http_port}"


class Connections:
    """The connections of one client. Each opens at its first use, and stays open until `close`."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.redis = redis.Redis(HOST, address.redis_port, socket_timeout=TIMEOUT_S, retry=Retry(NoBackoff(), 0))
        # The library shares its connections and the cluster's ID among all clients with equal settings, and
        # never closes them. The ID keeps a cluster apart from an earlier one that had the same port.
        self.library = oarlock.Client(address.endpoint, timeout=TIMEOUT_S, cluster=address.cluster_id)
        self._http = http.client.HTTPConnection(address.endpoint, timeout=TIMEOUT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections but the library's. The next request opens a new one."""
        self.redis.connection_pool.disconnect()
        self._http.close()

    def request(self, method: str, path: str, body: object = None) -> Any:  # noqa: ANN401
        """Sends a request on the keep-alive connection, and returns the body of a successful response."""
        self._http.request(method, path, None if body is None else json.dumps(body))
        response = self._http.getresponse()
        return json.loads(Response(response.status, response.read().decode()).expect_success() or "null")


def expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, got {actual!r}")


def redis_lock(connections: Connections, name: str) -> Iterator[str]:
    lock = connections.redis.lock(name, timeout=TTL_S, blocking=False)
    expect(lock.acquire(), True)
    yield "acquire"
    lock.reacquire()
    yield "renew"
    lock.release()
    yield "release"


def redis_set_and_del(connections: Connections, name: str) -> Iterator[str]:
    expect(connections.redis.set(name, "mine", nx=True, ex=TTL_S), True)
    yield "SET NX"
    expect(connections.redis.delete(name), 1)
    yield "DEL"


def redis_pipeline(connections: Connections, name: str) -> Iterator[str]:
    acquire = connections.redis.pipeline(transaction=False)
    acquire.setnx(name, "mine")
    acquire.expire(name, TTL_S)
    expect(acquire.execute(), [True, True])
    yield "pipeline"

    release = connections.redis.pipeline(transaction=True)
    release.get(name)
    release.delete(name)
    expect(release.execute(), [b"mine", 1])
    yield "MULTI"


def redis_busy_key(connections: Connections, name: str) -> Iterator[str]:
    """Overwrites the key that all copies of this client at the same address share."""
    expect(connections.redis.set(f"status-{connections.address.redis_port}", name, ex=TTL_S), True)
    yield "SET"


@contextlib.contextmanager
def short_lived_program(address: Address, name: str) -> Iterator[socket.socket]:
    """Acquires a Redis lock on a new socket, and closes the socket after the block, as an exit does.

    redis-py cannot play this part, because it shuts its socket down before it closes it.
    """
    with socket.create_connection((HOST, address.redis_port), TIMEOUT_S) as connection:
        connection.sendall(encode_redis("SET", name, "mine", "NX", "EX", str(TTL_S)))
        with connection.makefile("rb") as replies:
            expect(replies.readline(), b"+OK\r\n")
        yield connection


def exit_after_script(connections: Connections, name: str) -> Iterator[str]:
    with short_lived_program(connections.address, name) as connection:
        connection.sendall(encode_redis("EVAL", COMPARE_AND_DELETE, "1", name, "mine"))
    yield "exit"


def exit_after_del(connections: Connections, name: str, delay_s: float = 0) -> Iterator[str]:
    with short_lived_program(connections.address, name) as connection:
        connection.sendall(encode_redis("DEL", name))
        time.sleep(delay_s)
    yield "exit"


def exit_with_reset(connections: Connections, name: str) -> Iterator[str]:
    """Leaves an earlier reply unread, so that the kernel resets the connection at the exit."""
    with short_lived_program(connections.address, name) as connection:
        connection.sendall(encode_redis("PING"))
        expect(connection.recv(1, socket.MSG_PEEK), b"+")
        connection.sendall(encode_redis("DEL", name))
    yield "exit"


def library_lock(connections: Connections, name: str) -> Iterator[str]:
    with connections.library.lock(name, ttl=TTL_S):
        yield "acquire"
    yield "release"


def named_holder(connections: Connections, name: str) -> Iterator[str]:
    holder = connections.library.holder(name)
    holder.acquire(name, ttl=TTL_S)
    yield "acquire"
    holder.renew(ttl=TTL_S)
    yield "renew"
    expect(holder.release(), [name])
    yield "release"


def terraform(connections: Connections, name: str) -> Iterator[str]:
    """Sends the requests of `terraform apply`."""
    path = f"/terraform/{name}"
    lock = {"ID": str(uuid.uuid4()), "Who": "me"}
    connections.request("LOCK", path, lock)
    yield "LOCK"
    connections.request("POST", f"{path}?ID={lock['ID']}", {"serial": 1})
    yield "POST"
    expect(connections.request("GET", path), {"serial": 1})
    yield "GET"
    connections.request("UNLOCK", path, lock)
    yield "UNLOCK"


def lockgate(connections: Connections, name: str) -> Iterator[str]:
    """Sends the requests of the lockgate library. Its lease is short, so a stuck lock may expire unseen."""
    acquired = connections.request("POST", "/lockgate/ci/acquire", {"lockName": name, "opts": {"shared": False}})
    expect(acquired["err"], "")
    yield "acquire"
    for action in ("renew-lease", "release"):
        expect(connections.request("POST", f"/lockgate/ci/{action}", {"lockHandle": acquired["lockHandle"]})["err"], "")
        yield action


def tracker(connections: Connections, name: str) -> Iterator[str]:
    """Opens a connection for each request, like a script that calls curl."""
    send = functools.partial(send_http, connections.address.endpoint, timeout_s=TIMEOUT_S)
    lock = send("POST", "/api/v1alpha1/lock", {"service": name, "who": "me"}).expect_success()
    yield "lock"
    send("GET", f"/api/v1alpha1/unlock/{lock['id']}").expect_success()
    yield "unlock"


@dataclass(frozen=True)
class Client:
    """A kind of client, and how the workload runs it."""

    name: str
    cycle: Callable[[Connections, str], Iterator[str]]
    #: The number that run at each address.
    copies: int = 1
    #: The mean pause between two cycles. Long pauses leave CPU time for the nodes.
    pause_s: float = 1.0
    #: Whether it waits for every reply. Otherwise, the time of a step does not show its round trips.
    reads_replies: bool = True


CLIENTS = (
    Client("redis-lock", redis_lock),
    Client("redis-set-del", redis_set_and_del),
    Client("redis-pipeline", redis_pipeline),
    Client("redis-busy-key", redis_busy_key, copies=3, pause_s=0.25),
    Client("exit-after-script", exit_after_script, pause_s=0.5, reads_replies=False),
    Client("exit-after-del", exit_after_del, pause_s=0.5, reads_replies=False),
    Client("exit-100ms-later", functools.partial(exit_after_del, delay_s=0.1), pause_s=0.5, reads_replies=False),
    Client("exit-with-reset", exit_with_reset, pause_s=0.5, reads_replies=False),
    Client("library-lock", library_lock),
    Client("named-holder", named_holder),
    Client("terraform", terraform),
    Client("lockgate", lockgate),
    Client("tracker", tracker),
)
