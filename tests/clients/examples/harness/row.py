"""The description of one example, and of what its page promises."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .host import Host
    from .lab import Lab

#: Writes the files of an example to a host, and returns the command line of one copy.
Command = Callable[["Host"], Awaitable[list[str]]]


class Check(Enum):
    """The ways in which an example can fail a trial."""

    OVERLAP = "overlap"
    STALE_WRITE = "stale or damaged write"
    FALSE_SUCCESS = "success without the work"
    SECRET = "secret in the output"
    NOT_FREED = "lock not freed as documented"
    NO_PROGRESS = "no progress"


class Violation(Exception):
    """A failed check."""

    def __init__(self, check: Check, detail: str) -> None:
        super().__init__(f"{check.value}: {detail}")
        self.check = check


class Access(Enum):
    """How the cluster admits the example."""

    #: TLS and an access token.
    TLS = auto()
    #: An access token without TLS.
    TOKEN = auto()
    #: Neither, like `oarlock dev`.
    OPEN = auto()


class Rival(Enum):
    """What a second copy does while the first one holds the lock."""

    #: It waits in the lock's queue.
    QUEUES = auto()
    #: It keeps running, and retries by itself.
    POLLS = auto()
    #: It exits. A copy that is started after the lock has become free does the work.
    EXITS = auto()
    #: It exits with 0, and so does every later copy, as with `--once-per`.
    SKIPS_TICK = auto()


class Freed(Enum):
    """How the lock becomes free after the holder has stopped."""

    #: The example releases it.
    BY_RELEASE = auto()
    #: At the latest when the TTL has passed.
    BY_EXPIRY = auto()
    #: It stays held until an operator force-releases it.
    BY_OPERATOR = auto()


class OnResume(Enum):
    """What a holder does when it resumes after a pause beyond its TTL."""

    #: It stops its work. A job then fails.
    STOPS = auto()
    #: It finishes its work, and then fails.
    FAILS_AFTERWARDS = auto()
    #: It finishes its work, and may exit with 0.
    DOES_NOT_NOTICE = auto()
    #: It still holds the lock, which has no TTL or lives as long as a connection.
    STILL_HOLDS = auto()


@dataclass(frozen=True)
class Quote:
    """Words that must stand on a page. Line breaks count as spaces."""

    page: str
    words: str


@dataclass(frozen=True)
class ExpectedFailure:
    """A known fault. The trial is reported as an expected failure, and fails if the fault is gone."""

    check: Check
    reason: str
    #: A pattern that the violation, or the output of a copy, must match. It keeps other faults from being excused.
    evidence: str
    #: The names of the trials. Empty means all.
    trials: tuple[str, ...] = ()
    #: The fault depends on timing, so the trial may also pass.
    is_intermittent: bool = False

    def explains(self, violation: Violation, output: str) -> bool:
        """Returns whether a violation is this fault."""
        return violation.check is self.check and re.search(self.evidence, f"{violation}\n{output}") is not None


@dataclass(frozen=True, kw_only=True)
class Row:
    """One example."""

    name: str
    #: The files, and the sections as `page#Heading`, from which `command` takes the example.
    sources: tuple[str, ...]
    command: Command
    lock: str
    #: The longest time for which a dead holder keeps the lock, including a lock-delay.
    ttl_s: float
    #: The page's warning that a paused holder can work beside its successor. Without one, that is a violation.
    pause_warning: Quote | None = None

    #: The example renews its lock. Otherwise, the page must say that the work has to end within the TTL.
    is_renewed: bool = True
    #: A service works until it is stopped. A job exits after its work, with a status that reports the result.
    is_service: bool = False
    #: A supervisor, such as systemd, starts the copy again if it exits by itself.
    is_supervised: bool = False
    rival: Rival = Rival.QUEUES
    #: A copy that polls prints this text once it has started. The trials wait for it.
    polling_message: str = ""
    #: A copy that prints a match of this pattern may exit with 0 without having worked.
    skip_message: str | None = None
    on_resume: OnResume = OnResume.STOPS
    after_pause: Freed = Freed.BY_EXPIRY
    after_sigterm: Freed = Freed.BY_RELEASE
    after_sigkill: Freed = Freed.BY_EXPIRY
    after_failure: Freed = Freed.BY_RELEASE
    #: SIGTERM goes to the whole process group, as for a block of shell commands without `exec`.
    sigterm_to_group: bool = False
    #: After SIGTERM, the copy finishes its work instead of interrupting it.
    finishes_after_sigterm: bool = False
    #: The page's warning that the example gives up when its node stops. Without one, it must finish its work.
    failover_warning: Quote | None = None

    access: Access = Access.TLS
    #: The permissions of the example's access token.
    rights: tuple[str, ...] = ("acquire", "inspect")
    #: The example has one address, which is that of HAProxy with `cluster/haproxy.cfg`.
    uses_balancer: bool = False
    #: Starts the example's counterpart, such as a database.
    set_up: Callable[[Lab], Awaitable[None]] | None = None
    #: Examines the protected resource after a trial, and raises `Violation`.
    check_resource: Callable[[Lab], Awaitable[None]] | None = None
    #: Programs on the PATH, absolute paths, and variables as `$NAME`, without which the trials cannot run.
    needs: tuple[str, ...] = ()

    expected_failures: tuple[ExpectedFailure, ...] = ()
    #: The short form runs all trials of this row, and not just the quick ones.
    is_in_short_form: bool = False
    #: The row runs only if it is named on the command line, for this reason.
    only_on_request: str | None = None


@dataclass(frozen=True)
class WithoutTrials:
    """A file or section to which the trials do not apply, because it runs no work under a lock."""

    source: str
    reason: str
