"""Operations on a cluster whose nodes run different builds, and the comparison of their states."""

import shutil
import struct
from typing import NamedTuple

from connections import HttpConnection, encode_http
from messages import Request
from pair import DifferenceError
from side import Side
from testbed import Node, eventually

#: The frames of a snapshot file, which src/storage/snapshot/file.rs and src/storage/codec.rs
#: define.
FRAME_HEADER = struct.Struct("<BBI")
FRAME_CHECKSUM_BYTES = 4
KIND_BLOCK, KIND_TRAILER = 0x42, 0x54


class Snapshot(NamedTuple):
    """The state of one node at one log position."""

    applied_index: int
    #: The checksum of all rows, which nodes also compare to detect divergence.
    checksum: int
    rows: dict[bytes, bytes]


def take_snapshots(side: Side) -> list[Snapshot]:
    """Returns a snapshot of each node, all at the same log position."""
    request = encode_http(Request("POST", "/v1/backup", access_token=side.cluster.admin_token))

    # The leader writes an entry every second, which can fall between the snapshots.
    def try_once() -> list[Snapshot] | None:
        connections = [HttpConnection(node.port) for node in side.cluster.nodes]
        for connection in connections:
            connection.send(request)
        responses = [connection.receive() for connection in connections]
        for connection in connections:
            connection.close()

        if not all(response.is_success for response in responses):
            raise OSError(f"a backup failed: {[response.problem for response in responses]}")
        snapshots = [_parse(int(response.headers["oarlock-applied-index"]), response.body) for response in responses]
        return snapshots if len({snapshot.applied_index for snapshot in snapshots}) == 1 else None

    return eventually("all nodes have a snapshot at the same log position", try_once)


def _parse(index: int, file: bytes) -> Snapshot:
    rows: dict[bytes, bytes] = {}
    offset = 0
    while True:
        _version, kind, length = FRAME_HEADER.unpack_from(file, offset)
        offset += FRAME_HEADER.size
        payload = file[offset : offset + length]
        offset += length + FRAME_CHECKSUM_BYTES

        if kind == KIND_BLOCK:
            rows |= _parse_rows(payload)
        elif kind == KIND_TRAILER:
            row_count, payload = _take_integer(payload)
            assert row_count == len(rows), f"the snapshot has {row_count} rows, but {len(rows)} were parsed"
            return Snapshot(index, _take_integer(payload)[0], rows)


def _parse_rows(block: bytes) -> dict[bytes, bytes]:
    """Splits a block, in which keys and values alternate, each after its length."""
    parts = []
    offset = 0
    while offset < len(block):
        end = offset + 4 + int.from_bytes(block[offset : offset + 4], "little")
        parts.append(block[offset + 4 : end])
        offset = end
    return dict(zip(parts[::2], parts[1::2], strict=True))


def _take_integer(data: bytes) -> tuple[int, bytes]:
    """Decodes one of bincode's variable-length integers, and returns it with the remaining bytes."""
    size = {251: 2, 252: 4, 253: 8}.get(data[0])
    if size is None:
        return data[0], data[1:]
    return int.from_bytes(data[1 : 1 + size], "little"), data[1 + size :]


def check_equal(snapshots: list[Snapshot]) -> None:
    first = snapshots[0]
    for node_id, other in enumerate(snapshots[1:], start=2):
        keys = sorted(key for key in first.rows | other.rows if first.rows.get(key) != other.rows.get(key))
        if keys or first.checksum != other.checksum:
            lines = [f"nodes 1 and {node_id} have the checksums {first.checksum:x} and {other.checksum:x}"]
            lines.append(f"at entry {first.applied_index}, {len(keys)} of {len(first.rows)} rows differ:")
            for key in keys[:5]:
                lines += [f"  {key!r}", f"    {first.rows.get(key)!r:.600}", f"    {other.rows.get(key)!r:.600}"]
            raise DifferenceError("\n".join(lines))


def move_leader(side: Side, node: Node) -> None:
    def has_moved() -> bool:
        node.request("POST", "/v1/cluster/leader", {"node_id": node.id})
        statuses = [member.request("GET", "/v1/cluster").expect_success() for member in side.cluster.nodes]
        return all(status["leader_id"] == node.id and status["ready"] for status in statuses)

    eventually(f"node {node.id} is the leader", has_moved)
    side.leader = node


def restart_from_snapshots(side: Side, programs: list[str]) -> None:
    """Restarts all nodes with other binaries, which have to load the snapshots of the present ones."""
    side.close_connections()
    side.cluster.kill()
    for node, program in zip(side.cluster.nodes, programs, strict=True):
        assert any(node.data_dir.glob("snapshots/*.osnap")), f"node {node.id} has no snapshot"
        # A node prefers its state store, and rebuilds a missing one from its latest snapshot.
        shutil.rmtree(node.data_dir / "state")
        node.program = program
    side.cluster.heal()
