"""Client of oarlock, a replicated lock service.

from oarlock import Client

with Client().lock("deploy/prod", ttl=30, wait=300) as lock:
    deploy(token=lock.token)
"""

from ._async import AsyncClient, AsyncLock, AsyncLost, AsyncNamedHolder
from ._client import Client, Lock, Lost, NamedHolder
from ._errors import (
    LockHeld,
    LockLost,
    NotHeld,
    OarlockError,
    Refused,
    SettingsError,
    UnknownOutcome,
    Unreachable,
    WaitEnded,
    WaitTimeout,
)
from ._requests import Claim
from ._terms import Terms
from ._types import (
    ClusterState,
    Grant,
    Holder,
    HolderState,
    LockState,
    Member,
    Place,
    Waiter,
    Waiting,
    Wanted,
)

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncLost",
    "AsyncNamedHolder",
    "Claim",
    "Client",
    "ClusterState",
    "Grant",
    "Holder",
    "HolderState",
    "Lock",
    "LockHeld",
    "LockLost",
    "LockState",
    "Lost",
    "Member",
    "NamedHolder",
    "NotHeld",
    "OarlockError",
    "Place",
    "Refused",
    "SettingsError",
    "Terms",
    "UnknownOutcome",
    "Unreachable",
    "WaitEnded",
    "WaitTimeout",
    "Waiter",
    "Waiting",
    "Wanted",
]
