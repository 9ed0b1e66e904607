"""The programs that measure the Python, Go and TypeScript libraries, and their peers in the same language.

A program gets a job in JSON as its last argument, with `system`, `address`, `workers`, `warmup_ms` and
`duration_ms`. Its workers share one client, and each acquires and releases its own lock in a closed loop. A worker
completes at least one pair in the warm-up, and one in the measurement. The program prints `per_s` and `client_cpu_us`
as JSON, or fails if any request has failed.

A job may also have `prefix`, which precedes the lock names. For oarlock, `ttl_s` replaces the TTL, and with `hold_s`
a worker holds its lock for that long, except with Python's threads.
"""

import os
import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from results import ETCD, GO, OARLOCK, PEERS, PYTHON_ASYNCIO, PYTHON_THREADS, REDIS, TYPESCRIPT, MeasurementError

SOURCES = Path(__file__).resolve().parent / "programs"
PYTHON_LIBRARY = SOURCES.parents[3] / "clients/python/src"


@dataclass(frozen=True)
class Program:
    """Measures the client of one system in one language."""

    language: str
    #: The name of the system.
    system: str
    command: list[str]
    variables: dict[str, str] = field(default_factory=dict)


def check_toolchains() -> None:
    for program in ("go", "node"):
        if shutil.which(program) is None:
            raise MeasurementError(f"{program} is missing; `.ci/run tools` installs it")


def install_peers(directory: Path) -> dict[str, str]:
    """Returns the versions of the peers' libraries by name. Leaves out those that cannot be installed."""
    if subprocess.run([SOURCES / "install-peers", directory], stdout=sys.stderr, check=False).returncode != 0:
        print("not all client libraries of Redis and etcd could be installed; continuing", file=sys.stderr)
    files = {peer.library: directory / peer.library / "version" for peer in PEERS}
    return {library: file.read_text().strip() for library, file in files.items() if file.exists()}


def build_programs(directory: Path, peer_versions: dict[str, str]) -> list[Program]:
    """Returns the programs for oarlock, and for the peers that are installed in `directory`."""
    programs = [
        *_python_programs(OARLOCK, PYTHON_LIBRARY),
        _go_program(OARLOCK, directory, {}),
        _node_program(OARLOCK, {}),
    ]
    if "redis-py" in peer_versions:
        programs += _python_programs(REDIS, directory / "redis-py")
    if "node-redis" in peer_versions:
        programs.append(_node_program(REDIS, {"NODE_PATH": str(directory / "node-redis/usr/share/nodejs")}))
    for system, library in ((REDIS, "redigo"), (ETCD, "clientv3")):
        if library in peer_versions:
            gopath = directory / library / "usr/share/gocode"
            programs.append(_go_program(system, directory, {"GO111MODULE": "off", "GOPATH": str(gopath)}))
    return programs


def _python_programs(system: str, library: Path) -> list[Program]:
    command = [sys.executable, str(SOURCES / "pairs.py")]
    styles = {PYTHON_THREADS: "threads", PYTHON_ASYNCIO: "asyncio"}
    variables = {"PYTHONPATH": str(library), "PYTHONDONTWRITEBYTECODE": "1"}
    return [Program(language, system, [*command, style], variables) for language, style in styles.items()]


def _node_program(system: str, variables: dict[str, str]) -> Program:
    return Program(TYPESCRIPT, system, ["node", str(SOURCES / "pairs.mjs")], variables)


def _go_program(system: str, directory: Path, build_variables: dict[str, str]) -> Program:
    tag = system.lower()
    executable = directory / f"go-{tag}"
    command = ["go", "build", "-buildvcs=false", "-tags", tag, "-o", str(executable), "."]
    environment = os.environ | {"GOPROXY": "off", "GOTOOLCHAIN": "local"} | build_variables
    if subprocess.run(command, cwd=SOURCES / "go", env=environment, check=False).returncode != 0:
        raise MeasurementError(f"the build of the Go program for {system} failed")
    return Program(GO, system, [str(executable)])
