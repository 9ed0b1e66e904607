#!/usr/bin/env python3
"""Runs docs/tour.md with an installed oarlock, and compares the output with the page.

`cargo test --test it docs::tour -- --ignored` checks the page with the binary that cargo built. This
script needs no Rust, so it can check a package inside a container, or a binary for another
architecture.

Usage: tests/deploy/package/tour.py SHELL…

SHELL is a command that starts bash, such as `docker exec -i NAME bash`. In that shell, `oarlock` and
`fenced-write` must be on the PATH, and the cluster of `oarlock dev` must be reachable.
"""

import contextlib
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PAGE = Path(__file__).resolve().parents[3] / "docs/tour.md"
TIMEOUT_S = 120
# Ids, tokens and durations differ between runs, and so does the working directory.
VARYING = re.compile(r"\S*/ledger\.txt|(\w*\d\w*( (ms|s|min|h)\b)? ?)+")
# Appears only if a holder has run long enough to renew its lock.
LAST_RENEWAL = re.compile(r"renewed (\S+ (ms|s|min|h) )+ago, ")


def normalize(text: str) -> list[str]:
    return VARYING.sub(" # ", LAST_RENEWAL.sub("", text)).split()


class Terminal:
    """A shell, and the output that the page has shown for it so far."""

    def __init__(self, shell: list[str], screen: Path) -> None:
        self.screen = screen
        self.expected = ""
        with screen.open("w") as output:
            self.process = subprocess.Popen(shell, stdin=subprocess.PIPE, stdout=output, stderr=output, text=True)
        self.enter('directory="$(mktemp -d)" && cd "$directory" && trap \'rm -r "$directory"\' EXIT')

    def enter(self, command: str) -> None:
        print(command, file=self.process.stdin, flush=True)

    def wait_for_expected_output(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while normalize(self.screen.read_text()) != normalize(self.expected):
            if time.monotonic() > deadline or self.process.poll() is not None:
                sys.exit(f"{PAGE} shows\n{self.expected}\nthe real output is\n{self.screen.read_text()}")
            time.sleep(0.05)

    def close(self) -> None:
        try:
            self.process.communicate(timeout=10)
        except subprocess.TimeoutExpired:
            self.process.kill()


def main(shell: list[str]) -> None:
    terminals: dict[str, Terminal] = {}
    commands = 0
    with tempfile.TemporaryDirectory() as screens, contextlib.ExitStack() as stack:
        for name, block in re.findall(r"```console (\w+)\n(.*?)```", PAGE.read_text(), re.DOTALL):
            if name not in terminals:
                terminals[name] = Terminal(shell, Path(screens, name))
                stack.callback(terminals[name].close)
            terminal = terminals[name]
            for line in block.splitlines(keepends=True):
                if line.startswith("$ "):
                    terminal.enter(line.removeprefix("$ "))
                    commands += 1
                else:
                    terminal.expected += line
            terminal.wait_for_expected_output()
    if commands == 0:
        sys.exit(f"{PAGE} has no commands")
    print(f"the {commands} commands of the tour print what the page shows")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(sys.argv[1:])
