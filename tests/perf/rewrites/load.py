"""Sends the batches of all writers to the leader, from one thread.

Every writer has one batch in flight. The thread waits for the oldest one, and then sends that writer's
next batch. The responses to the others accumulate meanwhile, so most batches take two system calls.
"""

import time
from collections import deque
from dataclasses import dataclass, field

from connection import Connection, Reply
from testbed import TIMEOUT_S, Cluster, Node, eventually
from writers import CaseError, RandomData, Writer


@dataclass
class Batch:
    """The requests of one writer, and the responses so far.

    A retry starts at the first request without a response. On a slow host, elections can be so frequent
    that a whole batch never fits between two of them.
    """

    writer: Writer
    data: list[bytes]
    requests: list[bytes]
    replies: list[Reply] = field(default_factory=list)
    attempts: int = 0
    last_progress_at: float = field(default_factory=time.monotonic)


class Load:
    """The writers of one kind, with their connections."""

    def __init__(self, cluster: Cluster, kind: type[Writer]) -> None:
        self.writers = [kind(cluster, number) for number in range(kind.COUNT)]
        #: The bytes of data in all acknowledged batches.
        self.written_bytes = 0
        self._cluster = cluster
        self._batch_bytes = kind.KEYS_EACH * kind.SIZE
        self._data = RandomData(kind.SIZE, kind.IS_TEXT)
        self._connections: dict[Writer, Connection] = {}
        self._gateway = cluster.leader()

    def write(self, volume_bytes: int) -> None:
        """Writes at least this many bytes, and at least one batch of each writer."""
        # After an election, the old connections would work too, but forwarding costs CPU time.
        self._gateway = self._ready_leader()
        try:
            in_flight = deque(self._start_batch(writer) for writer in self.writers)
            volume_bytes -= len(in_flight) * self._batch_bytes
            while in_flight:
                batch = in_flight.popleft()
                if not self._finish(batch):
                    self._send(batch)
                    in_flight.append(batch)
                elif volume_bytes > 0:
                    in_flight.append(self._start_batch(batch.writer))
                    volume_bytes -= self._batch_bytes
        finally:
            for writer in self.writers:
                self._disconnect(writer)

    def _start_batch(self, writer: Writer) -> Batch:
        data = [self._data.take() for _ in writer.keys]
        batch = Batch(writer, data, writer.requests(data))
        self._send(batch)
        return batch

    def _send(self, batch: Batch) -> None:
        """Sends the rest of a batch. If that fails, the writer is left without a connection."""
        writer = batch.writer
        if batch.attempts > 0:
            self._gateway = self._ready_leader()
        batch.attempts += 1
        try:
            if writer not in self._connections:
                self._connections[writer] = writer.connect(self._gateway)
            self._connections[writer].send(b"".join(batch.requests[len(batch.replies) :]))
        except OSError:
            self._disconnect(writer)

    def _finish(self, batch: Batch) -> bool:
        """Reads the responses to a batch. Returns `False` if it must be sent again."""
        try:
            self._receive(batch)
        except OSError as error:
            if time.monotonic() - batch.last_progress_at > TIMEOUT_S:
                raise CaseError(f"a write has failed for {TIMEOUT_S:.0f} s: {error}") from error
            self._disconnect(batch.writer)
            return False

        batch.writer.acknowledge(batch.data, batch.replies)
        self.written_bytes += self._batch_bytes
        return True

    def _receive(self, batch: Batch) -> None:
        writer = batch.writer
        connection = self._connections.get(writer)
        if connection is None:
            raise ConnectionError("the batch could not be sent")

        while len(batch.replies) < len(batch.requests):
            reply = writer.receive(connection)
            if reply.is_retryable:
                raise OSError(reply.body[:300])
            if reply.status != 200 and not (batch.attempts > 1 and reply.status in writer.REPEAT_STATUSES):
                raise CaseError(f"a write was rejected with status {reply.status}: {reply.body[:300]!r}")
            batch.replies.append(reply)
            batch.last_progress_at = time.monotonic()

    def _disconnect(self, writer: Writer) -> None:
        if connection := self._connections.pop(writer, None):
            connection.close()

    def _ready_leader(self) -> Node:
        def find() -> Node | None:
            leader = self._cluster.leader()
            return leader if leader.request("GET", "/readyz").status == 200 else None

        return eventually("the leader is ready", find)
