"""The driver for the CLI. Each lock is an `oarlock run`, whose child process reports when it starts
and exits.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

OARLOCK = os.environ["OARLOCK_BIN"]
HELD = [sys.executable, "-IS", str(Path(__file__).with_name("held.py"))]
#: The options of every command.
OPTIONS = ["--output", "json", "--timeout", f"{float(os.environ.get('OARLOCK_DRIVER_TIMEOUT', '15')) * 1000:.0f}ms"]
#: The exit code of `oarlock run` after it has lost its lock.
LOST = 79
#: The error kinds of the line protocol for problem types that have a different name.
KINDS = {"lock-held": "held", "unknown-outcome": "unknown", "usage": "settings"}
#: The error kinds of the line protocol for exit codes. A lock can be lost before its command has
#: started.
CODES = {69: "unreachable", LOST: "unknown"}

_writing = threading.Lock()


def now() -> int:
    """Returns the milliseconds since boot, including suspended time."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def emit(*words: object) -> None:
    """Writes and flushes an event."""
    with _writing:
        print(*words, flush=True)


def error_kind(code: int, output: str) -> str:
    """Maps a failure of the CLI to an error kind of the line protocol."""
    problems = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
    kind = problems[-1]["type"] if problems else f"exit-code-{code}"
    # Exit code 69 does not say whether the request may have been applied.
    if code in CODES and kind != "unknown-outcome":
        return CODES[code]
    return KINDS.get(kind, kind)


class Hold:
    """The `oarlock run` process for one label."""

    def __init__(self, label: str, names: str, options: list[str]) -> None:
        self._label = label
        self._is_held = self._is_released = False
        command = [OARLOCK, "run", *names.split(","), *parse_options(options), *OPTIONS]
        self._process = subprocess.Popen(
            [*command, "--", *HELD],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        self._errors: list[str] = []
        self._reading = threading.Thread(target=self._read_errors)
        self._reading.start()
        threading.Thread(target=self._follow).start()

    def _read_errors(self) -> None:
        self._errors = self._process.stderr.readlines()

    def _follow(self) -> None:
        events, rest = {}, []
        for line in self._process.stdout:
            match line.split():
                case ["held", tokens, at]:
                    events["held"] = at
                    self._is_held = True
                    emit(self._label, "held", tokens, at)
                case ["lost", at] if self._is_released:
                    # The lock was granted just as the driver cancelled the wait.
                    events["ended"] = at
                case ["lost", at]:
                    events["lost"] = at
                case ["ended", at]:
                    events["ended"] = at
                case _:
                    rest.append(line)
        at, code = now(), self._process.wait()
        self._reading.join()
        message = "".join(rest + self._errors).split()
        if "held" not in events:
            kind = "ended" if self._is_released else error_kind(code, "".join(rest))
            emit(self._label, "refused", kind, at, *message)
        elif "ended" in events:
            emit(self._label, "gone" if code == LOST else "released", events["ended"])
        else:
            # The reason is complete only now, but the work stopped when the child process did.
            emit(self._label, "lost", events.get("lost", at), f"exit code {code}:", *message)

    def release(self) -> None:
        """Stops the child process, or cancels the wait for its lock."""
        self._is_released = True
        self._process.stdin.close()
        if not self._is_held:
            self._process.terminate()


def parse_options(options: list[str]) -> list[str]:
    """Converts the options of a `lock` command to arguments of `oarlock run`."""
    found = []
    for option in options:
        name, _, value = option.partition("=")
        if name in ("ttl", "wait", "max-hold"):
            found += [f"--{name}", f"{round(float(value) * 1000)}ms"]
        elif name in ("permits", "limit", "build"):
            found += [f"--{name}", value]
        elif name == "busy":
            # The CLI has no queue callback.
            continue
        elif option == "shared":
            found += ["--shared"]
        elif name.startswith("metadata."):
            found += ["--metadata", f"{name.removeprefix('metadata.')}={value}"]
        else:
            exit_invalid(option)
    return found


def inspect(label: str, name: str) -> None:
    """Reports the holders of a lock."""
    command = [OARLOCK, "inspect", name, *OPTIONS]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        emit(label, "refused", error_kind(done.returncode, done.stdout), now())
        return
    holders = json.loads(done.stdout)["holders"]
    emit(label, "sees", ",".join(holder["owner"] for holder in holders) or "nobody")


def exit_invalid(command: str) -> None:
    """Exits because of an unknown command or option."""
    print(
        f"`{command}` is no command of a driver; the README of the suite lists them",
        file=sys.stderr,
    )
    sys.exit(2)


def main() -> None:
    """Reads commands until `quit`, or until standard input ends."""
    holds: dict[str, Hold] = {}
    for line in sys.stdin:
        match line.split():
            case []:
                continue
            case ["quit"]:
                break
            case ["lock", label, names, *options]:
                holds[label] = Hold(label, names, options)
            case ["release", label] if label in holds:
                holds.pop(label).release()
            case ["inspect", label, name]:
                threading.Thread(target=inspect, args=[label, name]).start()
            case _:
                exit_invalid(line.strip())
    # The interpreter exits after the threads that follow the processes have finished.
    for hold in holds.values():
        hold.release()


if __name__ == "__main__":
    main()
