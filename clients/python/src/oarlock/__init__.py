"""Client of oarlock, a replicated lock service.

from oarlock import Client

with Client().lock("reports/daily", ttl=30, wait=300) as lock:
    write_report(token=lock.token)
"""

from ._async import AsyncClient, AsyncEnded, AsyncLock, AsyncLost, AsyncNamedHolder, AsyncWatch
from ._client import Client, Ended, Lock, Lost, NamedHolder, Watch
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
from ._names import lock_name
from ._requests import Claim
from ._terms import Terms
from ._types import (
    ClusterState,
    Event,
    Grant,
    Holder,
    HolderState,
    Leader,
    LockState,
    Member,
    Place,
    Waiter,
    Waiting,
    Wanted,
)

__version__ = "0.6.0"

__all__ = [
    "AsyncClient",
    "AsyncEnded",
    "AsyncLock",
    "AsyncLost",
    "AsyncNamedHolder",
    "AsyncWatch",
    "Claim",
    "Client",
    "ClusterState",
    "Ended",
    "Event",
    "Grant",
    "Holder",
    "HolderState",
    "Leader",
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
    "Watch",
    "lock_name",
]
