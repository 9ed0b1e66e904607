"""The record of the work that the copies of an example have done.

All copies append to one file, so the order of its lines is the order of their work. No clock is
involved. README.md describes the lines.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from .row import Check, Violation

#: Events of the work.
STEP, DONE, FAILED = "step", "done", "failed"


@dataclass(frozen=True)
class Entry:
    """One line of the journal."""

    copy: str
    event: str
    #: The fencing token, if the example passes one to its work.
    token: int | None


class Journal:
    """The journal of one trial."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()
        # A database server may do the work, as another user.
        path.chmod(0o666)

    def entries(self) -> list[Entry]:
        """Returns all complete lines."""
        entries = []
        for line in self.path.read_text().split("\n")[:-1]:
            copy, event, token = line.split()
            entries.append(Entry(copy, event, None if token == "-" else int(token)))
        return entries

    def count(self, copy: str, event: str = STEP) -> int:
        """Returns how often a copy has recorded an event."""
        return sum(entry.copy == copy and entry.event == event for entry in self.entries())


def check_exclusion(entries: list[Entry], excused: str | None = None) -> None:
    """Raises a violation if two copies have worked at the same time.

    The copy `excused` was paused beyond its TTL, and its page warns that it can then work beside
    its successor. It must still have the lower token, so that a resource can reject it.
    """
    # The first steps of the work that has started and not ended, in the order of the starts.
    working: list[Entry] = []
    copy_by_token: dict[int, str] = {}

    for entry in entries:
        if entry.event != STEP:
            working = [first_step for first_step in working if first_step.copy != entry.copy]
            continue

        if entry.token is None and entry.copy in copy_by_token.values():
            raise Violation(Check.OVERLAP, f"{entry.copy} did a part of its work outside the lock")
        if entry.token is not None and copy_by_token.setdefault(entry.token, entry.copy) != entry.copy:
            detail = f"{copy_by_token[entry.token]} and {entry.copy} both worked with token {entry.token}"
            raise Violation(Check.OVERLAP, detail)
        if entry.copy == excused:
            continue

        if entry.token is not None and entry.token < max(copy_by_token):
            detail = f"{entry.copy} worked with token {entry.token} after token {max(copy_by_token)} was in use"
            raise Violation(Check.OVERLAP, detail)
        # A killed copy records no end, so only a further step shows that it was still working.
        if entry not in working:
            working.append(entry)
        elif working[-1] != entry:
            raise Violation(Check.OVERLAP, f"{entry.copy} continued to work after {working[-1].copy} had started")
