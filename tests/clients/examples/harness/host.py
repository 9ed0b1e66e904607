"""One machine with one copy of an example."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from pathlib import Path

from .lab import BINARY, Lab
from .sources import ROOT

#: The programs that stand in for the user's work, one for each language.
WORK = ROOT / "tests/clients/examples/work"

#: How long a supervisor waits before it starts a copy again, in seconds.
RESTART_DELAY_S = 1


class Host:
    """A directory, variables and processes. The directory is the working directory, and is on the PATH."""

    def __init__(self, lab: Lab, name: str, number: int) -> None:
        self.lab = lab
        self.name = name
        #: Counts the hosts of a trial from 1. It can serve as the number of a build.
        self.number = number
        self.directory = lab.directory / name
        self.directory.mkdir()
        self._order_file = self.directory / "order"
        self._order_file.touch()
        self._output_file = self.directory / "output"
        self._ports: dict[int, int] = {}
        self._process: asyncio.subprocess.Process | None = None
        self._is_stopping = False
        self._task: asyncio.Task[int] | None = None

        (self.directory / "oarlock").symlink_to(BINARY)
        (self.directory / "work").symlink_to(WORK / "work.sh")
        self.variables = self._default_variables()

    def _default_variables(self) -> dict[str, str]:
        variables = {
            "HOME": str(self.directory),
            "LANG": "C.UTF-8",
            "OARLOCK_ENDPOINTS": self.lab.cluster.endpoints,
            "PATH": f"{self.directory}:{ROOT}/clients/shell:{os.environ['PATH']}",
            "PYTHONPYCACHEPREFIX": os.environ["PYTHONPYCACHEPREFIX"],
            "TRIAL_COPY": self.name,
            "TRIAL_JOURNAL": str(self.lab.journal.path),
            "TRIAL_ORDER": str(self._order_file),
        }
        if self.lab.ca is not None:
            variables["OARLOCK_CA"] = str(self.lab.ca)
        if self.lab.access_token is not None:
            variables["OARLOCK_TOKEN_FILE"] = str(self.write("access-token", self.lab.access_token))
        return variables

    def write(self, name: str, text: str) -> Path:
        """Writes a file, which is executable if it starts with `#!`, and returns its path."""
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        if text.startswith("#!"):
            path.chmod(0o755)
        return path

    def install_work(self, *names: str) -> None:
        """Makes the work available under the names of an example's placeholders, such as `deploy.sh`."""
        for name in names:
            (self.directory / name).symlink_to(WORK / "work.sh")

    def port(self, documented: int) -> int:
        """Returns the port that this host uses in place of one that an example listens on."""
        if documented not in self._ports:
            self._ports[documented] = self.lab.reserve_port()
        return self._ports[documented]

    def localize(self, text: str) -> str:
        """Replaces the addresses and paths of the manual with those of this trial."""
        for documented, actual in {
            "node1:7400,node2:7400,node3:7400": self.lab.cluster.endpoints,
            "oarlock.locks.svc:7400": self.lab.cluster.endpoints,
            "127.0.0.1:7400": f"127.0.0.1:{self.lab.http_port}",
            "/etc/oarlock/ca.crt": self.lab.ca,
            "/var/run/oarlock/ca.crt": self.lab.ca,
            "/var/run/oarlock/token": self.directory / "access-token",
            "/etc/oarlock/": f"{self.directory}/",
            "/usr/bin/oarlock": self.directory / "oarlock",
            "/usr/local/bin": self.directory,
        }.items():
            text = text.replace(documented, str(actual))
        return text

    def order(self, word: str) -> None:
        """Tells the work to `finish` or to `fail`. An empty word lets it continue."""
        self._order_file.write_text(word)

    @property
    def output(self) -> str:
        """The standard output and standard error of the copy."""
        return self._output_file.read_text(errors="replace") if self._output_file.exists() else ""

    @property
    def exit_code(self) -> int | None:
        """The status of the copy, or `None` while it runs."""
        return self._task.result() if self._task is not None and self._task.done() else None

    def start(self, command: list[str], is_supervised: bool = False) -> None:
        """Starts the copy in a process group of its own."""
        self.lab.cleanup.push_async_callback(self._stop)
        self._task = asyncio.create_task(self._run(command, is_supervised))

    async def _run(self, command: list[str], is_supervised: bool) -> int:
        while True:
            with self._output_file.open("ab") as output:
                self._process = await asyncio.create_subprocess_exec(
                    *command,
                    cwd=self.directory,
                    env=self.variables,
                    stdout=output,
                    stderr=output,
                    start_new_session=True,
                )
            code = await self._process.wait()
            if is_supervised and not self._is_stopping:
                await asyncio.sleep(RESTART_DELAY_S)
            if not is_supervised or self._is_stopping:
                return code

    def terminate(self, number: signal.Signals, whole_group: bool) -> None:
        """Sends a signal to the copy's first process, or to its process group. No supervisor restarts it."""
        self._is_stopping = True
        if self._process is not None and self._process.returncode is None:
            send = os.killpg if whole_group else os.kill
            with contextlib.suppress(ProcessLookupError):
                send(self._process.pid, number)

    def signal_all(self, number: signal.Signals) -> None:
        """Sends a signal to every process of the host, as when a machine is suspended or resumed."""
        signaled: set[int] = set()
        # A process can fork between the search and the signal.
        while remaining := self._process_ids() - signaled:
            # Parents stop first and resume last. Some, such as sudo, stop themselves if they see a stopped child.
            for process_id in sorted(remaining, reverse=number == signal.SIGCONT):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process_id, number)
            signaled |= remaining

    def _process_ids(self) -> set[int]:
        """Finds the copy's processes, in any process group, by a variable that only they inherit."""
        marker = f"TRIAL_ORDER={self._order_file}\0".encode()
        process_ids = set()
        for name in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if marker in Path("/proc", name, "environ").read_bytes():
                    process_ids.add(int(name))
        return process_ids

    async def _stop(self) -> None:
        self.terminate(signal.SIGKILL, whole_group=True)
        self.signal_all(signal.SIGKILL)
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        if self._process is not None:
            await self._process.wait()
