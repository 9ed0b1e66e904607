"""The scenarios, by subject. To add one, write a function with the decorator `scenario`."""

from ..context import SCENARIOS
from . import (
    connections,
    credentials,
    deployments,
    endpoints,
    host_names,
    locks,
    losses,
    nodes,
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
    "host_names",
    "locks",
    "losses",
    "nodes",
    "renewals",
    "responses",
    "waits",
]
