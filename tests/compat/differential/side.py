"""One of the two clusters that receive the same requests."""

import random
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from connections import Connection, HttpConnection, RedisConnection, encode_http
from messages import Json, Request, Response, Transport
from testbed import Cluster, Node, encode_redis, eventually

#: A connection is not reused after this idle time, because the node may be about to close it.
IDLE_MAX_S = 2.0


class Side:
    """Sends requests to a cluster. The `send` methods return a function that reads the result."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster = cluster
        self.leader = cluster.leader()
        #: The node that receives the next request.
        self.gateway = self.leader
        #: Replaces the ids of the reference cluster in a request with those of this cluster.
        self.translate: Callable[[bytes], bytes] = lambda data: data
        self._random = random.Random(seed)
        #: Whether the state may have changed since the gateway has caught up.
        self._has_written = True
        self._idle: dict[tuple[int, str], tuple[HttpConnection, float]] = {}
        self._redis: dict[tuple[int, str], RedisConnection] = {}
        self._open: list[Connection] = []
        cluster.cleanup.callback(self.close_connections)

    def switch_gateway(self, is_read: bool = False) -> None:
        """Selects another node, and waits until it has applied what the leader has applied.

        A gateway takes some details of a response from its own state, which lags on a follower.
        """
        others = [node for node in self.cluster.nodes if node is not self.gateway]
        # The wait costs more than a read, so consecutive reads use the same gateway.
        if not others or (is_read and not self._has_written):
            return

        self._has_written = not is_read
        self.gateway = self._random.choice(others)
        if self.gateway is not self.leader:
            index = self._applied_index(self.leader)
            eventually("the gateway has caught up", lambda: self._applied_index(self.gateway) >= index)

    def _applied_index(self, node: Node) -> int:
        request = Request("GET", "/v1/cluster", access_token=self.cluster.admin_token)
        return int(self._send_reusing(node, "status", encode_http(request))().body["applied_index"])

    def send(self, request: Request) -> Callable[[], Response]:
        """Sends a request that does not wait for long."""
        if request.transport is Transport.STREAMED:
            stream = self.open_stream(request)

            def receive() -> Response:
                response = stream.receive_result()
                stream.close()
                return response

            return receive

        # A node closes the connections that a revoked token has used, at a moment of its choosing.
        if request.method != "GET" and request.path.startswith(("/v1/tokens", "/v1/identities")):
            for connection, _ in self._idle.values():
                connection.close()
            self._idle.clear()

        # A connection that has left the fast path does not return to it.
        is_fast = is_fast_path(request) and request.transport is Transport.PLAIN
        return self._send_reusing(self.gateway, "fast" if is_fast else "hyper", self.translate(encode_http(request)))

    def _send_reusing(self, node: Node, purpose: str, data: bytes) -> Callable[[], Response]:
        key = (node.id, purpose)
        connection, idle_since = self._idle.pop(key, (None, 0.0))
        if connection is not None and time.monotonic() - idle_since > IDLE_MAX_S:
            connection.close()
            connection = None
        active = connection or self._connect(node)
        active.send(data)

        def receive() -> Response:
            response = active.receive()
            # The release closes the connection unannounced if it rejects a request before it has
            # read the body.
            if response.is_success or response.status in (409, 410):
                self._idle[key] = (active, time.monotonic())
            else:
                active.close()
            return response

        return receive

    def open_stream(self, request: Request) -> HttpConnection:
        """Sends a request on a dedicated connection."""
        connection = self._connect(self.gateway)
        connection.send(self.translate(encode_http(request)))
        return connection

    def send_batch(self, requests: Sequence[Request], is_numbered: bool) -> Callable[[], list[Response]]:
        """Sends requests in one write on a multiplexed connection."""
        upgrade = {"Connection": "upgrade", "Upgrade": "oarlock-calls"}
        connection = self._connect(self.gateway)
        connection.send(
            encode_http(Request("GET", "/v1/calls", headers=upgrade, access_token=self.cluster.admin_token))
        )
        assert connection.receive().status == 101, "the node did not accept a multiplexed connection"

        if is_numbered:
            requests = [
                replace(request, headers=request.headers | {"Oarlock-Call": str(number)})
                for number, request in enumerate(requests)
            ]
        connection.send(self.translate(b"".join(map(encode_http, requests))))

        def receive() -> list[Response]:
            responses = [connection.receive() for _ in requests]
            connection.close()
            return sorted(responses, key=lambda response: int(response.headers.get("oarlock-call", 0)))

        return receive

    def send_redis(self, commands: Sequence[Sequence[str]], access_token: str) -> Callable[[], list[Json]]:
        """Sends a pipeline of commands. Each access token keeps its connection to each node."""
        key = (self.gateway.id, access_token)
        if key not in self._redis:
            self._redis[key] = RedisConnection(self.gateway.redis_port)
            self._open.append(self._redis[key])
            if access_token:
                self._redis[key].send(self.translate(encode_redis("AUTH", access_token)))
                self._redis[key].receive()

        connection = self._redis[key]
        connection.send(b"".join(encode_redis(*command) for command in commands))
        return lambda: [connection.receive() for _ in commands]

    def _connect(self, node: Node) -> HttpConnection:
        connection = HttpConnection(node.port)
        self._open.append(connection)
        return connection

    def close_connections(self) -> None:
        for connection in self._open:
            connection.close()
        self._open.clear()
        self._has_written = True
        self._idle.clear()
        self._redis.clear()


def is_fast_path(request: Request) -> bool:
    """Whether a request can take the fast path, which a multiplexed connection requires."""
    if request.query or len(request.content) > 3000:
        return False
    if request.path.startswith("/v1/locks/"):
        return request.method in ("POST", "GET")
    if request.path.startswith("/v1/leases/") and request.method == "DELETE":
        return True
    return request.path.startswith(("/v1/leases/", "/v1/sessions/")) and request.path.endswith("/renew")
