"""Checks the table itself: every example has a row, and every warning that a row relies on exists."""

from __future__ import annotations

import re
import subprocess

from .row import Row, WithoutTrials
from .sources import ROOT, blocks_by_section, read

#: Every file that matches one of these patterns of git is an example.
EXAMPLE_FILES = (
    "docs/recipes/*",
    "clients/*/examples/*",
    "src/*/examples/*",
    "clients/shell/*",
    "clients/sql/*",
    "cluster/action/*",
    "templates/*",
)
#: On these pages, every section whose code acquires a lock is an example. The pages of the HTTP API
#: and the generated reference show single requests and the syntax of commands.
EXAMPLE_PAGES = (
    "README.md",
    "docs/*.md",
    "clients/*/README.md",
    "src/client/README.md",
    ":!docs/api",
    ":!docs/internals",
    ":!docs/reference/cli.md",
)
ACQUIRES_A_LOCK = re.compile(
    r"oarlock,? (run|acquire|lock|notify),? |/v1/(locks|hold)/"
    r"|fenced-write|oarlock_fence|backend \"http\"|@SchedulerLock|/acquire |\$api/lock "
    r"|\.(locks?|withLocks?|tryLock|campaign|lead|once|acquire)\(",
    re.IGNORECASE,
)


def _files(patterns: tuple[str, ...]) -> list[str]:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "--", *patterns]
    paths = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout.splitlines()
    return [path for path in paths if (ROOT / path).exists()]


def _examples() -> set[str]:
    examples = set(_files(EXAMPLE_FILES))
    for page in _files(EXAMPLE_PAGES):
        for heading, blocks in blocks_by_section(page).items():
            if any(ACQUIRES_A_LOCK.search(code) for code in blocks):
                examples.add(f"{page}#{heading}")
    return examples


def _exists(source: str) -> bool:
    path, _, heading = source.partition("#")
    return (ROOT / path).is_file() and (not heading or heading in blocks_by_section(path))


def problems(rows: list[Row], without_trials: list[WithoutTrials]) -> list[str]:
    """Returns one line for each gap or error in the table."""
    listed = {source for row in rows for source in row.sources} | {entry.source for entry in without_trials}
    found = [f"{source} has no row in tests/clients/examples/rows" for source in sorted(_examples() - listed)]
    found += [f"{source} has a row, but does not exist" for source in sorted(listed) if not _exists(source)]

    for row in rows:
        for warning in (row.pause_warning, row.failover_warning):
            if warning is not None and warning.words not in " ".join(read(warning.page).split()):
                found.append(f"{row.name} relies on a warning that {warning.page} lacks: {warning.words}")
    return found
