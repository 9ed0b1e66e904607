"""Who asks for a lock: the owner that others see, and the name of a holder.

Clients with the same holder name and the same access token or certificate are one holder. They
share its locks and do not exclude each other.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

#: The key of the metadata under which nodes keep the name of a holder.
NAME_KEY = "oarlock.as"


@dataclass(frozen=True)
class Who:
    """The owner and the holder name of a request."""

    owner: str | None = None
    holder: str | None = None
    #: Whether the request fails unless the holder has the locks already.
    held: bool = False
    #: Whether the lease belongs to the holder and outlives this process.
    is_kept: bool = False
    #: Whether the name comes from `OARLOCK_AS`, and not from the program.
    is_inherited: bool = False
    #: Whether the client has an access token that no file can replace. Nodes put its name before
    #: the `@` of the default owner, and all repeats of a request need the same owner.
    has_fixed_token: bool = False

    def fields(self, metadata: Mapping[str, str]) -> dict[str, Any]:
        """Returns the fields that the API has for this, with the metadata."""
        user = os.environ.get("USER") or os.environ.get("USERNAME") or "oarlock"
        host = socket.gethostname()
        if self.holder is None:
            process = f"{'' if self.has_fixed_token else user}@{host}:{os.getpid()}"
            owner = process if self.owner is None else self.owner
            return {"owner": owner, "metadata": dict(metadata)}
        found = {
            "as": self.holder,
            "owner": self.owner,
            "inside": None if self.is_kept else True,
            "held": self.held or None,
            "metadata": {"host": f"{user}@{host}", **metadata},
        }
        return {name: value for name, value in found.items() if value is not None}


def shown(holder: Mapping[str, Any]) -> str:
    """Returns a holder of a lock for people: `owner`, `name`, or `name (owner)` if they differ."""
    owner = str(holder.get("owner"))
    name = (holder.get("metadata") or {}).get(NAME_KEY, owner)
    return owner if name == owner else f"{name} ({owner})"
