"""The loop of `AsyncClient.lead`, which campaigns again after each term.

A term can end with any exception. Its work raises `CancelledError` if it awaits a task that was
cancelled, and its cleanup can replace a real cancellation with another error. The exception
therefore does not show whether the caller wants to stop. Each term runs in a separate task, so that
a `CancelledError` in the loop itself always comes from the caller.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, NoReturn

from ._log import log

#: Seconds between two terms. Work that fails immediately would otherwise cause a busy loop.
CAMPAIGN_DELAY = 1.0


async def repeat_terms(
    name: str, run_term: Callable[[], Coroutine[Any, Any, Exception | None]]
) -> NoReturn:
    """Runs one term after another. A cancellation takes effect when the current term has ended.

    An error that a term raises is logged. An error that it returns is fatal, and is raised unless
    the caller has cancelled the loop.
    """
    while True:
        term = asyncio.create_task(run_term())
        cancellation = None
        while not term.done():
            try:
                await asyncio.wait({term})
            except asyncio.CancelledError as error:
                cancellation = error
                term.cancel()

        if not term.cancelled():
            fatal = term.result() if term.exception() is None else None
            if fatal is not None and cancellation is None:
                raise fatal
            if (failure := term.exception() or fatal) is not None:
                log.warning("not the leader of `%s` after an error", name, exc_info=failure)
        elif cancellation is None:
            log.warning("not the leader of `%s`, because its work was cancelled", name)

        if cancellation is not None:
            raise cancellation
        await asyncio.sleep(CAMPAIGN_DELAY)
