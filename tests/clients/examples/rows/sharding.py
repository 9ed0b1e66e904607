"""The workers of the sharding guide.

The rows run two workers with one name and one shard, of which the second is a standby. test_sharding.py runs
workers with different names and all shards.
"""

from __future__ import annotations

import sys
import zlib

from harness import postgres
from harness.host import Host
from harness.lab import Lab
from harness.row import Check, Quote, Row, Violation
from harness.sources import block, read, replace
from rows import _libraries, go, python

GUIDE = "docs/guides/sharding.md"
PYTHON, GO = f"{GUIDE}#Python", f"{GUIDE}#Go"
PAUSE_WARNING = Quote(GUIDE, "A worker that resumes after a pause may try another write with its old token.")
TTL_S = 30


async def python_worker(host: Host, name: str, replacements: dict[str, str]) -> list[str]:
    """Returns the command line of the worker in Python."""
    python.write_program(host, "worker.py", block(PYTHON), replacements)
    _libraries.connect_to_database(host)
    return [sys.executable, "worker.py", name]


async def go_worker(host: Host, name: str, replacements: dict[str, str]) -> list[str]:
    """Returns the command line of the worker in Go."""
    code = block(GO)
    for placeholder, replacement in replacements.items():
        code = replace(code, placeholder, replacement)
    _libraries.connect_to_database(host)
    return [await go.build(f"shards-{zlib.crc32(code.encode())}", code), name]


async def _python_command(host: Host) -> list[str]:
    work = {", 24, ": ", 1, ", "await asyncio.sleep(1)": "await work.step_async(lock.token)"}
    return await python_worker(host, "worker", work)


async def _go_command(host: Host) -> list[str]:
    batch = "w.processBatch(lock.Context(), name, shard, lock.Token())"
    work = f"workWith(lock.Context(), lock.Token(), func(uint64) error {{ return {batch} }})"
    return await go_worker(host, "worker", {", 24, ": ", 1, ", batch: work})


async def _prepare_database(lab: Lab) -> None:
    await postgres.start(lab)
    await postgres.query(lab, read("clients/sql/postgresql.sql"))
    await postgres.query(lab, block(f"{GUIDE}#Prepare the database"))


async def check_batches(lab: Lab) -> None:
    """No batch follows one with a higher token in its shard, and each token has one worker."""
    stale = """SELECT id FROM (SELECT *, max(token) OVER (PARTITION BY shard ORDER BY id) AS highest FROM batches) AS b
        WHERE token < highest"""
    shared = "SELECT token FROM batches GROUP BY token HAVING count(DISTINCT (shard, worker)) > 1"
    if await postgres.query(lab, stale) or await postgres.query(lab, shared):
        raise Violation(Check.STALE_WRITE, "a batch has a stale token, or that of another worker")
    if len(lab.journal.entries()) > 1 and not await postgres.query(lab, "SELECT id FROM batches LIMIT 1"):
        raise Violation(Check.NO_PROGRESS, "the work wrote nothing")


ROWS = [
    Row(
        name=name,
        sources=(section,),
        command=command,
        lock="billing/members/worker",
        ttl_s=TTL_S,
        pause_warning=PAUSE_WARNING,
        is_service=True,
        rights=("acquire:billing/", "inspect:billing/"),
        set_up=_prepare_database,
        check_resource=check_batches,
        needs=(*needs, *postgres.NEEDS),
    )
    for name, section, command, needs in (
        ("python-shards", PYTHON, _python_command, ()),
        ("go-shards", GO, _go_command, ("go", "apt-get")),
    )
]
