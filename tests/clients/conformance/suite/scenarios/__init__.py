"""The scenarios, by subject. To add one, write a function with the decorator `scenario`."""

from ..context import SCENARIOS
from . import (
    connections,
    credentials,
    deployments,
    endpoints,
    faulty_links,
    host_names,
    id_tokens,
    jwt_fallback,
    locks,
    losses,
    nodes,
    old_clusters,
    rate_limits,
    renewals,
    responses,
    waits,
)

__all__ = [
    "SCENARIOS",
    "connections",
    "credentials",
    "deployments",
    "endpoints",
    "faulty_links",
    "host_names",
    "id_tokens",
    "jwt_fallback",
    "locks",
    "losses",
    "nodes",
    "old_clusters",
    "rate_limits",
    "renewals",
    "responses",
    "waits",
]
