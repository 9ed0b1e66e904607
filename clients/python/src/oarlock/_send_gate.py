"""Keeps a cancelled acquire from being sent.

The request of a cancelled acquire continues in the background, because only a response tells the
cleanup what to release. If no node can have applied the request, there is nothing to release. A
retry would then execute the request, and a release would not undo its tick or its build number.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from ._connections import DeadlineError, within


class SendGate:
    """Decides whether the attempts of one call may still send its request."""

    def __init__(
        self, cancelled: asyncio.Event | None = None, is_ambiguous: Callable[[], bool] = bool
    ) -> None:
        self._cancelled = cancelled
        self._is_ambiguous = is_ambiguous

    def check(self) -> None:
        """Raises `CancelledError` if the caller has given up, and nothing needs a cleanup."""
        if self._cancelled is not None and self._cancelled.is_set() and not self._is_ambiguous():
            raise asyncio.CancelledError

    async def sleep(self, seconds: float) -> None:
        """Waits before a retry. Raises as `check` does, as soon as the caller gives up."""
        if self._cancelled is None or not seconds or self._is_ambiguous():
            await asyncio.sleep(seconds)
        else:
            with contextlib.suppress(DeadlineError):
                await within(seconds, self._cancelled.wait())
        self.check()
