"""A PostgreSQL server for one trial."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path
from typing import Any

from testbed import eventually_async

from .lab import Lab, run

#: What a row with a database needs. Debian keeps the server's programs outside the PATH.
NEEDS = ("psql", "/usr/lib/postgresql")


async def start(lab: Lab) -> None:
    """Starts a server with an empty database, and waits until it accepts queries."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    directory = lab.directory / "postgresql"
    directory.mkdir()
    options: dict[str, Any] = {"cwd": directory}
    # PostgreSQL refuses to run as root.
    if os.geteuid() == 0:
        options["user"] = "nobody"
        shutil.chown(directory, "nobody")

    port = lab.reserve_port()
    await run(programs / "initdb", "--no-sync", "--auth=trust", "--username=trial", "--pgdata=data", **options)
    settings = [f"--port={port}", "--listen_addresses=127.0.0.1", "--unix_socket_directories=", "--fsync=off"]
    await lab.serve(programs / "postgres", "-D", "data", *settings, port=port, stop_signal=signal.SIGQUIT, **options)

    lab.values["postgres_port"] = port
    await eventually_async("PostgreSQL accepts queries", lambda: query(lab, "SELECT 1"))


def url(lab: Lab) -> str:
    """Returns the URL of the database."""
    return f"postgresql://trial@127.0.0.1:{lab.values['postgres_port']}/postgres"


def variables(lab: Lab) -> dict[str, str]:
    """Returns the variables with which `psql` and most drivers find the database."""
    port = str(lab.values["postgres_port"])
    return {"PGHOST": "127.0.0.1", "PGPORT": port, "PGUSER": "trial", "PGDATABASE": "postgres"}


async def query(lab: Lab, statement: str) -> str:
    """Runs SQL, and returns one line for each row."""
    return await run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c", statement, url(lab))
