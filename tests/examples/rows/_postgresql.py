"""An empty PostgreSQL database for the duration of one trial."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from harness.lab import Lab, free_port, run

NEEDS = ("psql", "/usr/lib/postgresql")


async def start(lab: Lab) -> None:
    """Starts the server, and waits until it accepts connections."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    directory = lab.directory / "postgresql"
    directory.mkdir()
    # The server refuses to start as root.
    user = "postgres" if os.getuid() == 0 else None
    if user is not None:
        shutil.chown(directory, user)

    async def control(program: str, *arguments: str) -> None:
        await run(programs / program, "-D", directory, *arguments, user=user, cwd=directory)

    port = free_port()
    settings = f"--listen_addresses=127.0.0.1 --port={port} --unix_socket_directories= --fsync=off"
    await control("initdb", "--no-sync", "--auth=trust", "--username=trial")
    await control("pg_ctl", "start", "--timeout=300", "--log=log", "-o", settings)
    lab.cleanup.push_async_callback(control, "pg_ctl", "stop", "--mode=immediate")
    lab.values["postgresql_url"] = f"postgresql://trial@127.0.0.1:{port}/postgres"


def url(lab: Lab) -> str:
    """Returns the URL of the database."""
    return str(lab.values["postgresql_url"])


async def query(lab: Lab, statement: str) -> str:
    """Runs SQL, and returns one line for each row."""
    return await run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statement, url(lab))
