"""A PostgreSQL server for one trial."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path
from typing import Any

from suite.cluster import until

from .lab import Lab, free_port, run

#: What a row with a database needs. Debian keeps the server's programs outside the PATH.
NEEDS = ("psql", "/usr/lib/postgresql")


async def start(lab: Lab) -> dict[str, str]:
    """Starts a server, and returns the variables with which clients reach it, such as `PGPORT`."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    directory = lab.directory / "postgresql"
    directory.mkdir()
    options: dict[str, Any] = {"cwd": directory}
    # PostgreSQL refuses to run as root.
    if os.geteuid() == 0:
        options["user"] = "nobody"
        shutil.chown(directory, "nobody")

    port = free_port()
    await run(programs / "initdb", "--no-sync", "--auth=trust", "--username=postgres", "--pgdata=data", **options)
    settings = [f"--port={port}", "--listen_addresses=127.0.0.1", "--unix_socket_directories=", "--fsync=off"]
    await lab.serve(programs / "postgres", "-D", "data", *settings, port=port, stop_signal=signal.SIGQUIT, **options)

    variables = {"PGHOST": "127.0.0.1", "PGPORT": str(port), "PGUSER": "postgres", "PGDATABASE": "postgres"}
    await until(lambda: run("psql", "--command", "SELECT 1", env=os.environ | variables))
    return variables
