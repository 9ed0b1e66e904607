"""Keeps a client in the cluster that it reached first.

An address can lead to another cluster: a wrong entry among the endpoints, a reused IP address, or
nodes that have lost their disks. That cluster would grant locks that are held in the client's own.
The client therefore keeps the first cluster ID that it receives, and sends it with every request. A
node of another cluster rejects the request before it executes anything.

A cluster that was restored from a backup accepts the ID of its source, and the client then adopts
the new ID. `_cluster_change.py` has the only other way to a new ID.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from ._connections import AttemptError
from ._settings import Source, parse_cluster_id

#: The status with which a node rejects the ID of another cluster.
MISDIRECTED = 421


class WrongClusterError(AttemptError):
    """The response is from another cluster.

    Only the error `wrong-cluster` shows that the request was not applied. Any other response may
    come from a restored cluster, through a proxy that drops a header.
    """

    def __init__(self, why: str, cluster_id: str | None, ambiguous: bool) -> None:
        super().__init__(why, ambiguous=ambiguous)
        #: The ID of the other cluster. `oarlock dev` sends none.
        self.cluster_id = cluster_id


class KnownCluster:
    """The cluster that all clients with equal settings use. Written only on the background loop."""

    def __init__(self, cluster_id: str | None) -> None:
        self.id = cluster_id
        #: Whether a node of the cluster has responded, which shows that the endpoints are right.
        #: The ID does not show that, because older nodes and `oarlock dev` send none.
        self.has_responded = False
        #: Describes the last response of another cluster, until this cluster serves a request.
        self.last_rejection = ""

    def headers(self) -> dict[str, str]:
        """Returns the headers that identify the cluster in a request."""
        return {} if self.id is None else {"Oarlock-Cluster": self.id}

    def check(self, endpoint: str, headers: Mapping[str, str], is_rejected: bool) -> None:
        """Raises `WrongClusterError` for a response of another cluster, or else adopts its ID.

        The comparison uses the current ID, and not the ID that the request had. Of concurrent first
        requests, only those that reach the cluster of the first response therefore succeed.
        """
        node_id = parse_cluster_id(headers.get("oarlock-cluster", ""))
        restored_from = parse_cluster_id(headers.get("oarlock-restored-from", ""))
        is_own = node_id is None or self.id in (None, node_id, restored_from)
        if is_rejected or not is_own:
            self.last_rejection = (
                f"{endpoint}: the node belongs to {describe_cluster(node_id)}, but this client "
                f"uses {describe_cluster(self.id)}"
            )
            raise WrongClusterError(self.last_rejection, node_id, ambiguous=not is_rejected)

        if node_id is not None:
            self.id, self.has_responded = node_id, True

    def record_response(self, status: int) -> None:
        """Records a response that has passed `check`, and that has the form of a node's."""
        self.has_responded = True
        if status < 500:
            self.last_rejection = ""


#: The cluster of each set of settings. A forked child inherits the table, so that the workers of an
#: application server stay in the cluster that their parent has reached.
known_clusters: dict[Source, KnownCluster] = {}


def is_wrong_cluster(body: bytes) -> bool:
    """Returns whether a response body is the error `wrong-cluster`."""
    try:
        problem = json.loads(body)
    except ValueError:
        return False
    return isinstance(problem, dict) and problem.get("type") == "wrong-cluster"


def describe_cluster(cluster_id: str | None) -> str:
    """Names a cluster in a message."""
    return "another cluster" if cluster_id is None else f"cluster {cluster_id}"
