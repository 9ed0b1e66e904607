"""The open `with` blocks of a lock object, and the acquisition that each of them must release.

Another task may release the lock during a block, and acquire the same object again before that
block has exited. The exit must not release the new grant. A block may also call `release()` and
`acquire()` itself, to let a waiter in, and its exit must then release the new grant.

A context variable tells the two cases apart. Unlike the identity of the task, it also covers a call
that the block makes through `asyncio.wait_for` or `asyncio.to_thread`.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar

from ._acquisition import Acquisition


class Block:
    """One `with` statement on a lock object."""

    #: The most recent acquisition that the block has started.
    acquisition: Acquisition | None = None


#: The blocks around the running code, of all lock objects, outermost first. The references are
#: weak, because a block may exit in another context, or never.
_enclosing: ContextVar[tuple[weakref.ref[Block], ...]] = ContextVar("oarlock_blocks", default=())


class OpenBlocks:
    """The blocks of one lock object that have been entered and have not exited, oldest first."""

    def __init__(self) -> None:
        self._blocks: list[Block] = []

    def enter(self, block: Block) -> None:
        """Records that the caller now runs inside `block`."""
        self._blocks.append(block)
        live = [reference for reference in _enclosing.get() if reference() is not None]
        _enclosing.set((*live, weakref.ref(block)))

    def current(self) -> Block | None:
        """Returns the innermost block around the caller."""
        for reference in reversed(_enclosing.get()):
            if (block := reference()) in self._blocks:
                return block
        return None

    def exit(self) -> Block | None:
        """Removes and returns the caller's block. There is none if only `__exit__` is called."""
        # An `ExitStack` or a test fixture may enter a block in one thread and exit it in another.
        block = self.current() or next(iter(self._blocks), None)
        if block is not None:
            self._blocks.remove(block)
        return block
