"""Stands in for the user's work in Python examples. README.md in the parent directory describes it."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from pathlib import Path

STEP_S = 0.2

_is_done = False


def _record(event: str, token: int) -> None:
    with open(os.environ["TRIAL_JOURNAL"], "a") as journal:
        journal.write(f"{os.environ['TRIAL_COPY']} {event} {token}\n")


def _follow_order(token: int) -> None:
    global _is_done
    order = Path(os.environ["TRIAL_ORDER"]).read_text()
    if "finish" in order:
        _record("done", token)
        _is_done = True
    elif "fail" in order:
        _record("failed", token)
        raise ConnectionError("the work failed")


def step(token: int) -> None:
    """Does one step, in a loop that belongs to the example."""
    _record("step", token)
    time.sleep(STEP_S)
    _follow_order(token)


def until_done() -> Iterator[None]:
    """Replaces the items of an example's loop."""
    while not _is_done:
        yield


def steps(token: int) -> Iterator[int]:
    """Does the steps, and yields the token after each, as the value that an example writes."""
    while not _is_done:
        step(token)
        yield token


def run(token: int) -> None:
    """Does all of the work in one call."""
    while not _is_done:
        step(token)


async def step_async(token: int) -> None:
    """Does one step in a coroutine, which can be cancelled."""
    _record("step", token)
    await asyncio.sleep(STEP_S)
    _follow_order(token)


async def run_async(token: int) -> None:
    """Does all of the work in one coroutine."""
    while not _is_done:
        await step_async(token)
