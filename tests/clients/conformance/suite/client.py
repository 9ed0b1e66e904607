"""A driver process, and the locks that it was told to acquire."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from .clock import now
from .drivers import ROOT, Driver
from .failure import ConformanceError, TimingError

#: This variable identifies the descendants of a driver, regardless of their process group.
MARK = "OARLOCK_CONFORMANCE"
#: The errors of an acquire that a slow host can cause.
SLOW_HOST_ERRORS = ("unreachable", "unknown")
#: The share of a core that a throttled driver may use, as in a container with a CPU limit.
THROTTLE_SHARE = 0.1
#: The time for which a throttled driver runs between two pauses, and the longest pause, in seconds.
THROTTLE_RUN_SECONDS, THROTTLE_PAUSE_SECONDS_MAX = 0.01, 0.2


@dataclass(frozen=True)
class Event:
    """An event that a driver reported for one label."""

    kind: str
    rest: tuple[str, ...]

    def __str__(self) -> str:
        return " ".join([self.kind, *self.rest])

    @property
    def at(self) -> int:
        """The time of the event, in milliseconds since boot."""
        place = 0 if self.kind in ("lost", "released", "gone") else 1
        try:
            return int(self.rest[place])
        except (IndexError, ValueError):
            raise ConformanceError(f"`{self}` lacks the timestamp that the protocol requires") from None

    @property
    def outcome(self) -> str:
        """The event without its details, such as `held`, `refused forbidden` or `returned ran`."""
        return f"{self.kind} {self.rest[0]}" if self.kind in ("refused", "returned") else self.kind

    @property
    def tokens(self) -> list[int]:
        """The fencing tokens of a grant."""
        return [int(token) for token in self.rest[0].split(",")]

    def expect(self, case: object, outcome: str, *texts: str, without: str = "") -> None:
        """Raises unless the event has this outcome and these texts. A short timeout may end too soon for that."""
        message = str(self)
        if self.outcome != outcome or not all(text in message for text in texts):
            raise TimingError(f"{case}: reported `{self}`; expected `{outcome}` with {texts}")
        if without and without in message:
            raise TimingError(f"{case}: reported `{self}`, which must not contain `{without}`")


@dataclass(frozen=True)
class LockOptions:
    """The options of a `lock` command."""

    ttl: float = 30.0
    wait: float = 0.0
    shared: bool = False
    permits: int = 0
    limit: int = 0
    build: int = 0
    pipeline: str = ""
    max_hold: float = 0.0
    #: The seconds for which the first call of the queue callback blocks.
    busy: float = 0.0
    metadata: Mapping[str, str] = field(default_factory=dict)

    def words(self) -> Iterable[str]:
        """Formats the options for the line protocol."""
        yield f"ttl={self.ttl:g}"
        if self.wait:
            yield "wait=Infinity" if self.wait == math.inf else f"wait={self.wait:g}"
        if self.shared:
            yield "shared"
        if self.limit:
            yield f"permits={self.permits}"
            yield f"limit={self.limit}"
        if self.build:
            yield f"build={self.build}"
        if self.pipeline:
            yield f"pipeline={self.pipeline}"
        if self.max_hold:
            yield f"max-hold={self.max_hold:g}"
        if self.busy:
            yield f"busy={self.busy:g}"
        yield from (f"metadata.{key}={value}" for key, value in self.metadata.items())


class EventLog:
    """The events that a driver has reported for one label."""

    def __init__(self) -> None:
        self.history: list[Event] = []
        self._seen = 0
        self._news: asyncio.Queue[Event | None] = asyncio.Queue()

    def append(self, event: Event | None) -> None:
        """Adds an event, or `None` when the driver has exited."""
        if event is not None:
            self.history.append(event)
        self._news.put_nowait(event)

    async def next(self) -> Event | None:
        """Waits for the next event that the scenario has not consumed."""
        event = await self._news.get()
        self._seen += 1
        return event

    @property
    def unseen(self) -> list[Event]:
        """The events that the scenario has not consumed."""
        return self.history[self._seen :]


class Lock:
    """The lock, or locks, of one label of a driver."""

    def __init__(self, client: Client, label: str, names: tuple[str, ...], options: LockOptions) -> None:
        self.client = client
        self.label = label
        self.names = names
        self.options = options
        self.events = EventLog()
        #: The time at which the suite told the driver to release the lock.
        self.release_requested_at: int | None = None

    def __str__(self) -> str:
        return f"{self.client} `{self.label}`"

    async def next(self, *kinds: str) -> Event:
        """Returns the next event other than `waiting`. Raises unless it has one of these kinds."""
        event = await self.events.next()
        while event is not None and event.kind == "waiting":
            event = await self.events.next()
        if event is None:
            raise ConformanceError(f"{self}: the driver exited; expected {' or '.join(kinds)}")
        if event.kind not in kinds:
            raise self._unexpected(event, kinds)
        return event

    def check(self) -> None:
        """Raises if the driver unexpectedly lost the lock or failed to acquire it."""
        for event in self.events.unseen:
            if event.kind in ("lost", "refused") and self.release_requested_at is None:
                raise self._unexpected(event, ["held"])

    def check_granted(self) -> None:
        """Raises if the acquire has failed, even if the scenario has consumed that event."""
        for event in self.events.history:
            if event.kind == "refused":
                raise self._unexpected(event, ["held"])

    def expect_text(self, event: Event, *texts: str) -> None:
        """Raises unless the message of an event has these texts. On a slow host, it may report a timeout instead."""
        for text in texts:
            if text not in str(event):
                raise TimingError(f"{self}: reported `{event}`, which lacks `{text}`")

    async def waiting(self) -> None:
        """Waits until the driver reports that the request is queued."""
        event = await self.events.next()
        if event is None or event.kind != "waiting":
            raise ConformanceError(f"{self}: reported `{event}`; expected waiting")

    async def held(self) -> Event:
        """Waits until the driver reports that it holds the lock."""
        return await self.next("held")

    async def refused(self, *kinds: str) -> Event:
        """Waits until the driver reports that the acquire failed with one of these error kinds."""
        event = await self.next("refused")
        if event.rest[0] not in kinds:
            raise self._unexpected(event, kinds)
        return event

    def _unexpected(self, event: Event, wanted: Iterable[str]) -> ConformanceError:
        """Returns the failure for an unexpected event."""
        text = f"{self}: reported `{event}`; expected {' or '.join(wanted)}"
        is_slow = event.kind in ("lost", "gone") or (event.kind == "refused" and event.rest[0] in SLOW_HOST_ERRORS)
        return TimingError(text) if is_slow else ConformanceError(text)

    async def release(self) -> Event:
        """Tells the driver to release the lock, and waits for confirmation that it was still
        held.
        """
        self.request_release()
        return await self.next("released")

    def request_release(self) -> None:
        """Tells the driver to release the lock or to cancel its wait, without waiting for the
        result.
        """
        self.release_requested_at = self.release_requested_at or now()
        self.client.send(f"release {self.label}")


class Client:
    """A driver process."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, mark: str) -> None:
        self.name = name
        self.locks: list[Lock] = []
        self.lines: list[str] = []
        #: The lines that the driver has written to standard error.
        self.log: list[str] = []
        self.killed_at: int | None = None
        #: The times at which the suite paused the process.
        self.stops: list[int] = []
        self._process = process
        self._mark = mark
        self._events: dict[str, EventLog] = {}
        self._readers = [
            asyncio.ensure_future(self._read(process.stdout, True)),
            asyncio.ensure_future(self._read(process.stderr, False)),
        ]

    @classmethod
    async def start(cls, driver: Driver, name: str, variables: Mapping[str, str], launcher: Sequence[str]) -> Client:
        """Starts a driver with these variables. It inherits no `OARLOCK_` variables from the caller.

        `launcher` is empty, or a command that prepares the process and then executes its arguments.
        """
        own = {key: text for key, text in os.environ.items() if not key.startswith("OARLOCK_")}
        mark = str(uuid.uuid4())
        process = await asyncio.create_subprocess_exec(
            *launcher,
            *driver.command,
            cwd=ROOT,
            env={**own, **driver.variables, **variables, MARK: mark},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        return cls(name, process, mark)

    def __str__(self) -> str:
        return self.name

    async def _read(self, stream: asyncio.StreamReader | None, has_events: bool) -> None:
        assert stream is not None, "all streams are pipes"
        while line := (await stream.readline()).decode("utf-8", "replace"):
            self.lines.append(f"{now()} {self.name}: {line.strip()}")
            label, kind, *rest = [*line.split(), "", ""]
            if not has_events:
                self.log.append(line)
            elif label in self._events:
                event = Event(kind, tuple(rest[:-2]))
                self._events[label].append(event)
        if has_events:
            for events in self._events.values():
                events.append(None)

    def send(self, command: str) -> None:
        """Writes a command."""
        assert self._process.stdin is not None, "standard input is a pipe"
        self.lines.append(f"{now()} {self.name}: <- {command}")
        self._process.stdin.write(f"{command}\n".encode())

    def lock(self, *names: str, options: LockOptions) -> Lock:
        """Tells the driver to acquire one or multiple locks."""
        lock = Lock(self, f"l{len(self._events) + 1}", names, options)
        self.locks.append(lock)
        self._events[lock.label] = lock.events
        self.send(" ".join(["lock", lock.label, ",".join(names), *options.words()]))
        return lock

    async def lock_and_release(self, name: str, options: LockOptions | None = None) -> Event:
        """Returns the result of an acquire, after the release of the lock if it was granted."""
        lock = self.lock(name, options=options or LockOptions())
        event = await lock.next("held", "refused")
        if event.kind == "held":
            await lock.release()
        return event

    async def inspect(self, name: str) -> Event:
        """Returns the driver's report of the holders of a lock."""
        return await self._query("inspect", name)

    async def call(self, method: str, name: str) -> Event:
        """Returns the result of another method of the library. The README lists them."""
        return await self._query("call", method, name)

    async def _query(self, command: str, *arguments: str) -> Event:
        label = f"l{len(self._events) + 1}"
        events = self._events[label] = EventLog()
        self.send(" ".join([command, label, *arguments]))
        event = await events.next()
        if event is None:
            raise ConformanceError(f"{self}: the driver exited before it responded to `{command}`")
        return event

    async def compute(self, seconds: float) -> None:
        """Tells the driver to run busy threads for this long, and waits until then."""
        self.send(f"compute {seconds:g}")
        await asyncio.sleep(seconds)

    async def throttle(self, seconds: float) -> None:
        """Limits the CPU time of the process for this long. The pauses are too short to end a hold.

        They depend on the CPU time that the process has used, so a busy host does not add to the limit.
        """
        began, used_before = time.monotonic(), self._cpu_seconds()
        while (elapsed := time.monotonic() - began) < seconds:
            pause = (self._cpu_seconds() - used_before) / THROTTLE_SHARE - elapsed
            if pause > 0:
                self._process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(min(pause, THROTTLE_PAUSE_SECONDS_MAX))
                self._process.send_signal(signal.SIGCONT)
            await asyncio.sleep(THROTTLE_RUN_SECONDS)

    def _cpu_seconds(self) -> float:
        try:
            fields = Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:
            raise ConformanceError(f"{self}: the driver exited unexpectedly") from None
        user_ticks, system_ticks = fields[11:13]
        return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")

    def stop(self) -> None:
        """Pauses the process and its descendants, like a suspended host."""
        self.stops.append(now())
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes a paused process."""
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kills the process and its descendants, like a host that crashes."""
        self.killed_at = self.killed_at or now()
        self._signal(signal.SIGKILL)

    def _signal(self, number: signal.Signals) -> None:
        for process in _marked(self._mark):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, number)

    async def quit(self) -> None:
        """Tells the driver to exit. It must release all locks."""
        for lock in self.locks:
            lock.release_requested_at = lock.release_requested_at or now()
        if self._process.returncode is None:
            self.send("quit")
        code = await self._process.wait()
        if code:
            raise ConformanceError(f"{self}: exited with code {code} after `quit`; expected 0")

    async def clean_up(self) -> None:
        """Kills all remaining processes of the driver."""
        self._signal(signal.SIGKILL)
        await self._process.wait()
        await asyncio.wait(self._readers)


def _marked(mark: str) -> Iterable[int]:
    """Returns the ids of the processes that have this mark in their environment."""
    wanted = f"{MARK}={mark}".encode()
    for directory in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if wanted in (directory / "environ").read_bytes().split(b"\0"):
                yield int(directory.name)
