"""What the rows of the Go and TypeScript libraries share: database drivers, resources and HTTP clients."""

from __future__ import annotations

import asyncio
import os
import tempfile
from pathlib import Path

from harness import postgres
from harness.host import Host
from harness.journal import DONE
from harness.lab import Lab, run
from harness.row import Check, Violation

#: The amount of a ledger entry is its fencing token times this number, plus a counter. A write with a stale
#: token has the amount 0. Each copy lists the amounts whose commit succeeded in its file `acknowledged`.
AMOUNTS_PER_TOKEN = 1_000_000

#: Starts a service, and a client that keeps requesting one report from it. The service is the first process.
SERVICE_WITH_CLIENT = """
url=$1
shift
while kill -0 $$ 2>/dev/null; do
    curl --silent --request POST --output /dev/null --write-out '%{http_code}\\n' "$url" >>statuses
    sleep 1
done &
exec "$@"
"""

_extraction = asyncio.Lock()


async def debian_files(*packages: str) -> Path:
    """Extracts Debian packages into the target directory, and returns their `/usr/share`.

    Installing a package for Node would replace the installed Node with Debian's.
    """
    directory = Path(os.environ["CARGO_TARGET_DIR"], "example-drivers", packages[0])
    # Other scripts may update the package lists at the same time. tests/support/prelude.sh takes the same lock.
    with_apt_lock = ("flock", Path(os.environ["CARGO_TARGET_DIR"], "apt.lock"))
    async with _extraction:
        if not directory.exists():
            directory.parent.mkdir(parents=True, exist_ok=True)
            if not await run(*with_apt_lock, "apt-cache", "madison", packages[0]):
                await run(*with_apt_lock, "apt-get", "update", "-qq")
            with tempfile.TemporaryDirectory(dir=directory.parent) as download:
                await run(*with_apt_lock, "apt-get", "download", "-qq", *packages, cwd=download)
                for archive in list(Path(download).glob("*.deb")):
                    await run("dpkg-deb", "--extract", archive, Path(download, "files"))
                Path(download, "files/usr/share").rename(directory)
    return directory


async def start_database(lab: Lab) -> None:
    """Starts PostgreSQL with the application's table. The example installs the fence itself."""
    await postgres.start(lab)
    await postgres.query(lab, "CREATE TABLE entries (id bigserial, amount bigint)")


def connect_to_database(host: Host) -> None:
    """Sets the variables from which the drivers read the address of the database."""
    host.variables |= postgres.variables(host.lab) | {"PGSSLMODE": "disable"}


async def check_database(lab: Lab) -> None:
    """Every acknowledged entry is stored, and no entry follows one with a higher token."""
    acknowledged = {int(line) for path in lab.directory.glob("*/acknowledged") for line in path.read_text().split()}
    stored = [int(line) for line in (await postgres.query(lab, "SELECT amount FROM entries ORDER BY id")).split()]
    if lost := acknowledged - set(stored):
        raise Violation(Check.STALE_WRITE, f"{len(lost)} of {len(acknowledged)} acknowledged entries were lost")
    _check_tokens(lab, [amount // AMOUNTS_PER_TOKEN for amount in stored])


async def check_http_ledger(lab: Lab) -> None:
    """The handler behind the fence, which appends each token to the file `ledger`, saw no stale token."""
    path = lab.directory / "ledger"
    _check_tokens(lab, [int(line) for line in path.read_text().split()] if path.exists() else [])


def _check_tokens(lab: Lab, tokens: list[int]) -> None:
    if lab.journal.entries() and not tokens:
        raise Violation(Check.NO_PROGRESS, "the work wrote nothing")
    if tokens != sorted(tokens) or 0 in tokens:
        raise Violation(Check.STALE_WRITE, "a write with a stale token was stored")


def service_with_client(url: str, *command: str) -> list[str]:
    """Returns the command line of a service whose work runs during a request."""
    return ["sh", "-c", SERVICE_WITH_CLIENT, "sh", url, *command]


async def check_responses(lab: Lab) -> None:
    """A service reports success only for a report that it has built."""
    for path in lab.directory.glob("*/statuses"):
        copy = path.parent.name
        if path.read_text().split().count("200") > lab.journal.count(copy, DONE):
            raise Violation(Check.FALSE_SUCCESS, f"{copy} responded with 200 without having built the report")
