"""What can go wrong, as one small hierarchy.

An error is of its own kind only if a caller would act differently. Every message says what to do.
Wrong arguments are `TypeError` and `ValueError`, raised before anything is sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ._who import shown


class OarlockError(Exception):
    """Any error that this package raises about a cluster or a lock."""


class SettingsError(OarlockError, ValueError):
    """A setting or variable cannot be used, or would give the access token away."""


class Unreachable(OarlockError):
    """No node could answer in time. Nothing was done."""


class UnknownOutcome(OarlockError):
    """The answer was lost: the request may have taken effect, or not."""


class LockLost(OarlockError):
    """The lock was held and is not held any more, though it was not released."""


class WaitEnded(OarlockError):
    """This program called `release()` before the lock was there. Nothing is held."""


class Refused(OarlockError):
    """The cluster said no, and nothing changed."""

    def __init__(self, message: str, problem: Mapping[str, Any] | None = None) -> None:
        super().__init__(message, problem)
        #: The answer of the cluster; docs/api/errors.md describes its fields.
        self.problem: dict[str, Any] = dict(problem or {})

    def __str__(self) -> str:
        return str(self.args[0])

    @property
    def type(self) -> str:
        """The stable code of the problem, such as `forbidden`."""
        return str(self.problem.get("type", ""))

    @property
    def owners(self) -> list[str]:
        """Who holds the lock, as far as the cluster says: an owner, or the name of a holder."""
        return [shown(holder) for holder in self.problem.get("holders") or []]


class LockHeld(Refused):
    """Another client holds the lock or waits for it first, or a freeze keeps new clients out."""


class WaitTimeout(LockHeld):
    """The lock was not free within `wait`. The place in the queue is given up."""


class NotHeld(Refused):
    """A named holder does not hold the lock that it should hold, or does not exist any more."""


#: The type of the problem that this package makes itself when no node accepts its certificate.
CERTIFICATE_REFUSED = "certificate-refused"


def uncertified(detail: str) -> Refused:
    """Returns the error for a client whose certificate no node accepts."""
    return Refused(detail, {"type": CERTIFICATE_REFUSED, "detail": detail, "outcome": "not_done"})


def refusal(problem: Mapping[str, Any]) -> Refused:
    """Returns the error for a problem that the cluster answered."""
    kind, lock = problem.get("type"), problem.get("lock")
    reason = (problem.get("why") or {}).get("text")
    detail = str(problem.get("detail") or problem.get("title") or kind)
    if kind == "lock-held":
        message = f"`{lock}`: {reason}; pass wait=SECONDS to stand in the queue"
        return LockHeld(message if reason else detail, problem)
    if kind == "frozen":
        return LockHeld(detail, problem)
    if kind == "wait-timeout":
        message = f"`{lock}` was not free in time: {reason}; wait longer, or try again later"
        return WaitTimeout(message if reason else detail, problem)
    if kind in ("not-held", "holder-unknown"):
        return NotHeld(detail, problem)
    if kind == "unauthenticated":
        return Refused(f"{detail} (token, OARLOCK_ACCESS_TOKEN; or cert and key)", problem)
    return Refused(detail, problem)
