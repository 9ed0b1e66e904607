"""Makes a request of a real client wait at a paused node, and lets the node read it later.

The kernel of a paused node still accepts connections and data. HAProxy closes those connections when
it marks the node down, and the client retries at another node. The first copy of the request stays in
the socket. The node reads it when it resumes, although another client may hold the lock by then.

    client ──> HAProxy ──> socket of the paused node     1. `pause`, `wait_for_request`
                  └──────> another node                  2. `fail_over`
    other clients acquire the lock, or write the state   3. the test itself
    the paused node reads the first copy                 4. `resume`

Left alone, HAProxy would choose any node, and mark the paused node down within 6 s, even if a slow
client had not sent its request yet. The tests therefore use the runtime API to choose the node, and
to suspend the health checks until step 2. HAProxy then detects the pause and closes the connection
as the shipped configuration says.
"""

import os
import sys
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from testbed import ALL_PROTOCOLS, ONE_THREAD, STABLE_TIMEOUTS, Cluster, LoadBalancer, Node, eventually
from testbed.balancer import CLIENT_BACKENDS

#: The state of a connection in /proc/net/tcp that neither side has closed.
ESTABLISHED = "01"


class LateRequestTest(unittest.TestCase):
    """Gives each test three nodes behind HAProxy."""

    #: The end of the logs, which are deleted with the cluster.
    _logs = ""

    def setUp(self) -> None:
        self.cluster = self.enterContext(Cluster(ALL_PROTOCOLS | ONE_THREAD | STABLE_TIMEOUTS))
        self.cluster.start()
        self.cluster.wait_for_highest_level()
        self.balancer = LoadBalancer(self.cluster)

        # This also keeps a busy host, or an election, from taking a healthy node out of service.
        for backend in (*CLIENT_BACKENDS, "listening"):
            for node in self.cluster.nodes:
                self.balancer.configure(f"disable health {backend}/node{node.id}")
                self.balancer.configure(f"set server {backend}/node{node.id} health up")

    def run(self, result: unittest.TestResult) -> None:
        """Prints the logs after a failure."""
        problems = len(result.failures) + len(result.errors)
        super().run(result)
        if len(result.failures) + len(result.errors) > problems:
            print(self._logs, file=sys.stderr)

    def tearDown(self) -> None:
        self._logs = f"{self.cluster.log_tails()}\n{self.balancer.log.read_text()}"

    def route_to(self, node: Node) -> "PausableNode":
        """Sends all new connections to this node, until `PausableNode.fail_over`."""
        return PausableNode(self.cluster, self.balancer, node)


class PausableNode:
    """The node at which one request will wait."""

    def __init__(self, cluster: Cluster, balancer: LoadBalancer, node: Node) -> None:
        self._cluster = cluster
        self._balancer = balancer
        self._node = node
        self._request_socket: TcpSocket | None = None
        self._set_weight_of_other_nodes(0)

    def pause(self) -> None:
        """Pauses the node, and waits until all its threads have stopped."""
        self._node.pause()
        os.waitid(os.P_PID, self._node.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def wait_for_request(self, bytes_min: int = 1) -> None:
        """Waits until a client's connection has at least this many unread bytes at the paused node."""

        def find_socket() -> TcpSocket | None:
            connections = self._balancer.connections_to(self._node)
            sockets = (socket for socket in established_sockets() if socket.ports in connections)
            return next((socket for socket in sockets if socket.unread_bytes >= bytes_min), None)

        self._request_socket = eventually("the request has reached the paused node", find_socket)

    def fail_over(self) -> None:
        """Waits until HAProxy has marked the node down, and has closed the request's connection."""
        # If the leader is paused, the client's retry must not arrive before the election has ended.
        self._cluster.leader()
        for node in self._cluster.responsive_nodes:
            wait_until_node_commits(node)

        self._set_weight_of_other_nodes(1)
        for backend in CLIENT_BACKENDS:
            self._balancer.configure(f"enable health {backend}/node{self._node.id}")
        eventually("HAProxy has marked the node down", lambda: self._balancer.is_marked_down(self._node))

        def is_closed() -> bool:
            return all(socket.ports != self._request_socket.ports for socket in established_sockets())

        eventually("HAProxy has closed the connection", is_closed)

    def resume(self) -> None:
        """Resumes the node, and waits until it has executed or dropped the late request.

        A node closes a socket only when it has finished the request on it. The request's socket is
        hard to identify: it has no inode until the node accepts it, and the kernel no longer lists it
        after HAProxy's reset. So this waits until the node has closed every socket that has lost its
        peer, except for those that are known to be unrelated.
        """
        unrelated_inodes = open_socket_inodes(self._node) - {self._request_socket.inode}
        self._node.resume()

        # Connections are accepted in order, so the node has now accepted all earlier HTTP connections.
        wait_until_node_commits(self._node)

        def has_closed_socket() -> bool:
            inodes = open_socket_inodes(self._node) - unrelated_inodes
            return inodes <= {socket.inode for socket in established_sockets()}

        eventually("the node has closed the socket of the late request", has_closed_socket)

        # The request may have timed out after the node had forwarded it. A later write through the
        # same node is committed after it.
        wait_until_node_commits(self._node)

    def _set_weight_of_other_nodes(self, weight: int) -> None:
        for node in self._cluster.nodes:
            if node is not self._node:
                for backend in CLIENT_BACKENDS:
                    self._balancer.configure(f"set weight {backend}/node{node.id} {weight}")


class TcpSocket(NamedTuple):
    """One end of a TCP connection, as the kernel reports it."""

    #: The remote and the local port.
    ports: tuple[int, int]
    unread_bytes: int
    #: 0 until the server has accepted the connection.
    inode: int


def established_sockets() -> Iterator[TcpSocket]:
    def after_colon(field: str) -> int:
        return int(field.partition(":")[2], 16)

    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, local, remote, state, queues, _, _, _, _, inode, *_ = line.split()
        if state == ESTABLISHED:
            yield TcpSocket((after_colon(remote), after_colon(local)), after_colon(queues), int(inode))


def open_socket_inodes(node: Node) -> set[int]:
    """Returns the sockets that the node has open. May raise `OSError` if it closes one meanwhile."""
    files = Path(f"/proc/{node.process.pid}/fd").iterdir()
    return {file.stat().st_ino for file in files if file.is_socket()}


def wait_until_node_commits(node: Node) -> None:
    """Waits until a write that is sent to this node succeeds."""
    acquire = {"owner": "test", "mode": "shared", "ttl_ms": 60_000}
    eventually(
        f"node {node.id} commits a write", lambda: node.request("POST", "/v1/locks/barrier", acquire).expect_success()
    )
