"""The examples of the fencing guide: `fenced-write` for files and objects, and SQL transactions.

Each example stores the name of its copy in a resource. After a trial, the resource must show exactly
the work that was completed. `oarlock run` usually stops a paused holder before that holder can write,
so the pause trial also runs the holder's command again with its old token.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import subprocess
from collections.abc import Awaitable, Callable

from harness import postgres
from harness.host import Host
from harness.journal import DONE
from harness.lab import Lab, run
from harness.row import Check, Quote, Rival, Row, Violation
from harness.sources import ROOT, SourceError, block, read, replace
from rows._s3 import Store
from testbed import eventually_async

GUIDE = "docs/guides/fencing.md"
SCRIPT = "clients/shell/fenced-write"
PAUSE_WARNING = Quote(GUIDE, "When it wakes up, it continues to write.")
#: The default of `oarlock run`.
TTL_S = 30
INITIAL = "initial\n"

#: The producers print half of their output before the work, and save what the target held at their start.
MAKE_REPORT = """#!/bin/sh
{read_target} >"$HOME/seen"
echo "begin $TRIAL_COPY"
work || exit
echo "end $TRIAL_COPY"
"""
ADD_INTEREST = """#!/bin/sh
cat "$HOME/../balance.token" >"$HOME/token-at-read"
tee "$HOME/seen"
work || exit
echo "$TRIAL_COPY"
"""
#: The amount is the character code of the copy's name.
FETCH_AMOUNT = """#!/bin/sh
work || exit
printf '%d' "'$TRIAL_COPY"
"""
#: The work as statements of a transaction, so that the session is idle only while its client is paused.
POSTGRESQL_STEP = """\\set order `step`
SELECT 1 / (:'order' <> 'fail')::int AS succeeds \\gset
\\set continues `test -z :'order' && echo on || echo off`
\\if :continues
\\i step.sql
\\endif
"""
STEP = """#!/bin/sh
record() { echo "$TRIAL_COPY $1 $OARLOCK_TOKEN" >>"$TRIAL_JOURNAL"; }
record step
sleep 0.2
order=$(cat "$TRIAL_ORDER")
case $order in
    finish) record done ;;
    fail) record failed && echo "the work failed" >&2 ;;
esac
echo "$order"
"""
WAIT_FOR_BLOCKED_SESSION = """DO $$ BEGIN
    WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP PERFORM pg_sleep(0.1); END LOOP;
END $$"""


def _command_line(host: Host, line: str) -> list[str]:
    """Returns the words of an `oarlock run` line, and saves its command for `_repeat_paused_holder`."""
    words = shlex.split(line.replace("/srv/", f"{host.lab.directory}/"))
    host.lab.values[host.name] = (host, words[words.index("--") + 1 :])
    return words


def _fenced_write_line(section: str, containing: str) -> str:
    """Returns an example of the guide. The script's header must have the same ones, so one row covers both."""
    header = [line.lstrip("# ") for line in read(SCRIPT).splitlines() if line.startswith("#     ")]
    guide = [line for line in read(GUIDE).splitlines() if line.startswith("oarlock run ")]
    if sorted(header) != sorted(guide):
        raise SourceError(f"the examples in the header of {SCRIPT} differ from those of {GUIDE}")
    return block(f"{GUIDE}#{section}", containing)


def _completed_copies(lab: Lab) -> list[str]:
    return [entry.copy for entry in lab.journal.entries() if entry.event == DONE]


async def _repeat_paused_holder(lab: Lab) -> int:
    """Runs the first holder's command with its old token and with work that finishes. Returns its status."""
    first_step = lab.journal.entries()[0]
    host, command = lab.values[first_step.copy]
    host.order("finish")
    journal = host.write("late-journal", "")
    variables = host.variables | {"OARLOCK_TOKEN": str(first_step.token), "TRIAL_JOURNAL": str(journal)}
    result = await asyncio.to_thread(subprocess.run, command, cwd=host.directory, env=variables, capture_output=True)
    return result.returncode


def _resource_check(
    read_resource: Callable[[Lab], Awaitable[str]], content_after: Callable[[list[str]], str]
) -> Callable[[Lab], Awaitable[None]]:
    """`content_after` returns the content of the resource after some copies have completed their work."""

    async def check(lab: Lab) -> None:
        if lab.trial_name == "pause" and await _repeat_paused_holder(lab) == 0:
            raise Violation(Check.STALE_WRITE, "the command of the former holder succeeded with its old token")

        completed = _completed_copies(lab)
        content = await read_resource(lab)
        if content != content_after(completed):
            raise Violation(Check.STALE_WRITE, f"the resource has {content!r} after the work of {completed}")

        # A later write would hide a partial one.
        valid_contents = [content_after(completed[:count]) for count in range(len(completed) + 1)]
        for seen in lab.directory.glob("*/seen"):
            if seen.read_text() not in valid_contents:
                raise Violation(Check.STALE_WRITE, f"{seen.parent.name} found {seen.read_text()!r} in the resource")

    return check


def _last_report(copies: list[str]) -> str:
    return f"begin {copies[-1]}\nend {copies[-1]}\n" if copies else INITIAL


def _one_line_each(copies: list[str]) -> str:
    return INITIAL + "".join(f"{copy}\n" for copy in copies)


async def _create_files(lab: Lab) -> None:
    for name in ("report.csv", "balance"):
        (lab.directory / name).write_text(INITIAL)


async def _file_command(host: Host) -> list[str]:
    host.write("make-report", MAKE_REPORT.format(read_target=f"cat {host.lab.directory}/report.csv"))
    return _command_line(host, _fenced_write_line("Files and objects", "make-report"))


async def _read_report(lab: Lab) -> str:
    return (lab.directory / "report.csv").read_text()


async def _claim_command(host: Host) -> list[str]:
    host.write("add-interest", ADD_INTEREST)
    return _command_line(host, _fenced_write_line("Files and objects", "add-interest"))


async def _read_balance(lab: Lab) -> str:
    return (lab.directory / "balance").read_text()


async def _check_balance(lab: Lab) -> None:
    """The file must have each holder's token before that holder reads it, or a former one could still write."""
    for copy, token in {entry.copy: entry.token for entry in lab.journal.entries()}.items():
        if int((lab.directory / copy / "token-at-read").read_text() or 0) != token:
            raise Violation(Check.STALE_WRITE, f"{copy} read the balance before it had fenced off former holders")
    await _resource_check(_read_balance, _one_line_each)(lab)


async def _start_store(lab: Lab) -> None:
    store = await asyncio.to_thread(Store, lab.directory / "s3", lab.cleanup.enter_context(contextlib.ExitStack()))
    await asyncio.to_thread(store.curl, "plain/report.csv", "--request", "PUT", "--data-binary", INITIAL)
    lab.values["store"] = store


async def _object_command(host: Host) -> list[str]:
    store: Store = host.lab.values["store"]
    host.write(".curlrc", store.curlrc)
    host.write("make-report", MAKE_REPORT.format(read_target=f"curl -fsS {store.url}/plain/report.csv"))
    line = _fenced_write_line("Object stores", "make-report")
    return _command_line(host, replace(line, "https://bucket.example", f"{store.url}/plain"))


async def _read_object(lab: Lab) -> str:
    store: Store = lab.values["store"]
    return await asyncio.to_thread(store.curl, "plain/report.csv")


def _pause_during_upload(store: Store, bucket: str) -> None:
    """Holds back the PUT of a former holder until the next holder has claimed the object."""
    path = f"{bucket}/balance"
    store.curl(path, "--request", "PUT", "--data-binary", INITIAL)
    with store.paused_write(path, 5, "stale"):
        claim = store.fenced_write("--claim", f"{store.url}/{path}", "6")
    if claim.returncode == 0 and store.curl(path) != INITIAL:
        raise Violation(Check.STALE_WRITE, f"the {bucket} bucket accepted a paused write after a successful claim")


async def _check_object(lab: Lab) -> None:
    await _resource_check(_read_object, _last_report)(lab)
    if lab.trial_name == "pause":
        for bucket in ("plain", "encrypted"):
            await asyncio.to_thread(_pause_during_upload, lab.values["store"], bucket)


def _update_ledger(host: Host, section: str, script: str) -> list[str]:
    """Installs a script, and returns the command line with which the guide runs it."""
    line = "oarlock run ledger -- ./update-ledger"
    if f"### {section}\n\nRun this script with `{line}`" not in read(GUIDE):
        raise SourceError(f"{GUIDE}#{section} does not run its script with `{line}`")
    host.write("update-ledger", script.replace("/srv/", f"{host.lab.directory}/"))
    return _command_line(host, line)


async def _install_concurrently(lab: Lab) -> None:
    """Installs the fence twice. The first installation commits only after the second has had to wait for it."""
    script = ROOT / "clients/sql/postgresql.sql"
    install = ["psql", "-v", "ON_ERROR_STOP=1", "-d", postgres.url(lab), "-f", str(script)]
    first = asyncio.create_task(run(*install, "--single-transaction", "-c", WAIT_FOR_BLOCKED_SESSION))
    sleeping = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
    await eventually_async("the transaction sleeps", lambda: postgres.query(lab, sleeping))
    await asyncio.gather(first, run(*install))


async def _start_postgresql(lab: Lab) -> None:
    await postgres.start(lab)
    await _install_concurrently(lab)
    await postgres.query(lab, "CREATE TABLE payments (id serial, copy text)")
    await postgres.query(lab, "INSERT INTO payments (copy) VALUES ('initial')")


async def _postgresql_command(host: Host) -> list[str]:
    host.variables |= postgres.variables(host.lab)
    host.write("step", STEP)
    host.write("step.sql", POSTGRESQL_STEP)
    work = "INSERT INTO payments (copy) VALUES ('$TRIAL_COPY');\n\\i step.sql"
    return _update_ledger(host, "PostgreSQL", replace(block(f"{GUIDE}#PostgreSQL"), "-- Read and write here.", work))


async def _read_postgresql(lab: Lab) -> str:
    return await postgres.query(lab, "SELECT copy FROM payments ORDER BY id")


async def _create_sqlite(lab: Lab) -> None:
    table = "CREATE TABLE payments (amount); INSERT INTO payments VALUES ('initial')"
    await run("sqlite3", "-bail", lab.directory / "app.db", f".read {ROOT}/clients/sql/sqlite.sql", table)


async def _sqlite_command(host: Host) -> list[str]:
    host.write("fetch-amount", FETCH_AMOUNT)
    return _update_ledger(host, "SQLite", block(f"{GUIDE}#SQLite"))


async def _read_sqlite(lab: Lab) -> str:
    query = "SELECT iif(amount = 'initial', amount, char(amount)) FROM payments ORDER BY rowid"
    return await run("sqlite3", lab.directory / "app.db", query)


ROWS = [
    Row(
        name="fenced-file",
        sources=(f"{GUIDE}#Files and objects", SCRIPT),
        command=_file_command,
        lock="reports",
        ttl_s=TTL_S,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
        set_up=_create_files,
        check_resource=_resource_check(_read_report, _last_report),
        needs=("flock",),
    ),
    Row(
        name="fenced-claim",
        sources=(f"{GUIDE}#Files and objects", SCRIPT),
        command=_claim_command,
        lock="ledger",
        ttl_s=TTL_S,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
        set_up=_create_files,
        check_resource=_check_balance,
        needs=("flock",),
    ),
    Row(
        name="fenced-object",
        sources=(f"{GUIDE}#Object stores", SCRIPT),
        command=_object_command,
        lock="reports",
        ttl_s=TTL_S,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
        set_up=_start_store,
        check_resource=_check_object,
        needs=("curl", "minio"),
    ),
    Row(
        name="fenced-postgresql",
        sources=(f"{GUIDE}#PostgreSQL", "clients/sql/postgresql.sql"),
        command=_postgresql_command,
        lock="ledger",
        ttl_s=TTL_S,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
        set_up=_start_postgresql,
        check_resource=_resource_check(_read_postgresql, _one_line_each),
        needs=postgres.NEEDS,
    ),
    Row(
        name="fenced-sqlite",
        sources=(f"{GUIDE}#SQLite", "clients/sql/sqlite.sql"),
        command=_sqlite_command,
        lock="ledger",
        ttl_s=TTL_S,
        pause_warning=PAUSE_WARNING,
        rival=Rival.EXITS,
        set_up=_create_sqlite,
        check_resource=_resource_check(_read_sqlite, _one_line_each),
        needs=("sqlite3",),
    ),
]
