"""The teams that share the cluster, and what its operator does and sees."""

from __future__ import annotations

import json
from dataclasses import dataclass

from connection import Connection
from testbed import Cluster, Node, eventually


@dataclass(frozen=True)
class Team:
    """An identity with permissions under its own name, and the ports of the node that it uses."""

    name: str
    token_id: str
    token: str
    http_port: int
    redis_port: int

    def http(self) -> Connection:
        """Returns a new connection to the HTTP API."""
        return Connection(self.http_port, self.token)

    def redis(self) -> Connection:
        """Returns a new connection to the Redis listener."""
        return Connection(self.redis_port, self.token)


def add_team(name: str, node: Node) -> Team:
    """Creates an identity without quotas."""
    prefixes = (f"{name}/", f"redis/0/{name}:", f"terraform/{name}/", f"terraform-state/{name}/")
    rights = [f"{action}:{prefix}" for action in ("acquire", "inspect") for prefix in prefixes]
    created = node.request("POST", "/v1/tokens", {"name": name, "rights": rights}).expect_success()
    return Team(name, created["token_id"], created["access_token"], node.port, node.redis_port)


def remove_team(team: Team, cluster: Cluster) -> None:
    """Revokes a team's access token, which removes the team from the usage report."""
    cluster.leader().request("DELETE", f"/v1/tokens/{team.token_id}").expect_success()


def leadership(cluster: Cluster) -> tuple[Node, int]:
    """Returns the leader and the term on which all nodes agree."""

    def agreed() -> tuple[Node, int] | None:
        states = [node.request("GET", "/v1/cluster").expect_success() for node in cluster.nodes]
        views = {(state["leader_id"], state["term"]) for state in states}
        leader_id, term = views.pop()
        return None if views or leader_id is None else (cluster.node(leader_id), term)

    return eventually("the nodes agree on a leader", agreed)


def largest_user(cluster: Cluster, node: Node, resource: str) -> str:
    """Returns the identity that uses most of a resource, according to `oarlock usage`."""
    report = json.loads(cluster.oarlock("usage", "--output", "json", "--endpoint", node.endpoint))
    used = {
        str(identity["name"]): identity["usage"].get(resource, {}).get("used", 0)
        for identity in report["identities"]
        # This entry has what the teams of earlier mistakes have left behind.
        if identity["name"] != "(revoked)"
    }
    name = max(used, key=used.__getitem__)
    return name if used[name] > 0 else "nobody"
