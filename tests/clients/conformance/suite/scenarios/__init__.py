"""The scenarios, by subject. To add one, write a function with the decorator `scenario`."""

from ..context import SCENARIOS
from . import credentials, deployments, endpoints, locks, losses, nodes, responses, waits

__all__ = ["SCENARIOS", "responses", "deployments", "endpoints", "credentials", "locks", "losses", "nodes", "waits"]
