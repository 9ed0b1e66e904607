#!/usr/bin/env python3
"""Types the `console` blocks of a page into shells, and compares the real output with the page.

The word after `console` names a terminal. Each terminal is one shell that lives for the whole page.
Lines that start with `$ ` are input, and all other lines are expected output. A command may keep
running while the page continues in another terminal.

This needs no Rust, so it can also check a package inside a container. In the shell, `oarlock` and
`fenced-write` must be on the PATH, and a cluster must be reachable.
"""

import argparse
import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path

from testbed import eventually, markdown

#: The first node of `oarlock dev`, and the working directory, as the pages show them.
SHOWN_NODE = "127.0.0.1:7400"
SHOWN_DIRECTORY = "/tmp/tour"
TIMEOUT_S = 120

#: An id, a number, or a part of a date. A time on another day has a date.
_VARYING = r"\b(\w*\d\w*|Mon|Tue|Wed|Thu|Fri|Sat|Sun|Jan|Feb|Mar|Apr|May|Ju[nl]|Aug|Sep|Oct|Nov|Dec)\b"
#: Consecutive replaced words, with their units of time.
_RUN = r"#( (#|(ms|s|m|min|h)\b))*"
#: The notice that `oarlock run` prints if a renewal finds a waiter.
_WAITER_NOTICE = re.compile(r"^oarlock: \S+ is requested by .*$", re.MULTILINE)


def normalize(text: str) -> str:
    """Returns the words of an output, with one `#` for each run of words that differ between runs.

    These are ids, numbers, dates, durations such as `1 h 30 min`, and default owners such as
    `anna@laptop:42`. `renewed 2 s ago` appears only if a holder has run long enough, and is dropped.
    """
    words = " ".join(re.findall(r"\w+", re.sub(r"\S*@\S*", "0", text)))
    words = re.sub(rf" renewed {_RUN} ago\b", "", re.sub(_VARYING, "#", words))
    return re.sub(_RUN, "#", words)


class Terminal:
    """A shell, and the output that the page has shown for it so far."""

    def __init__(self, shell: list[str], directory: str, screen: Path) -> None:
        self.shown = ""
        self._directory = directory
        self._screen = screen
        with screen.open("w") as output:
            self._shell = subprocess.Popen(
                shell, stdin=subprocess.PIPE, stdout=output, stderr=output, text=True, process_group=0
            )
        self.enter(f"mkdir -p {directory} && cd {directory} && trap 'rm -rf {directory}' EXIT")

    def enter(self, command: str) -> None:
        print(command, file=self._shell.stdin, flush=True)

    def wait_for_shown_output(self, page: str) -> None:
        def read() -> str:
            output = self._screen.read_text(errors="replace").replace(self._directory, SHOWN_DIRECTORY)
            # The first renewal comes at a random time, so a short command may or may not see a waiter.
            is_notice_expected = _WAITER_NOTICE.search(self.shown) is not None
            return output if is_notice_expected else _WAITER_NOTICE.sub("", output)

        try:
            eventually("the output matches", lambda: normalize(read()) == normalize(self.shown), TIMEOUT_S)
        except TimeoutError:
            sys.exit(f"{page} shows\n{self.shown}\nthe real output is\n{read()}")

    def close(self) -> None:
        """Lets the shell exit, and kills whatever it has left running."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._shell.communicate(timeout=10)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)


def type_page(page: str, shell: list[str], node: str) -> int:
    """Runs and checks all blocks, in one directory for all terminals. Returns the number of commands."""
    directory = f"{SHOWN_DIRECTORY}-{uuid.uuid4().hex}"
    terminals: dict[str, Terminal] = {}
    commands = 0
    with tempfile.TemporaryDirectory() as screens, contextlib.ExitStack() as cleanup:
        for block in markdown.blocks(page, language="console"):
            if block.label not in terminals:
                terminals[block.label] = Terminal(shell, directory, Path(screens, f"{block.label}.screen"))
                cleanup.callback(terminals[block.label].close)
            terminal = terminals[block.label]
            for line in block.code.splitlines():
                if line.startswith("$ "):
                    terminal.enter(line.removeprefix("$ ").replace(SHOWN_NODE, node))
                    commands += 1
                else:
                    terminal.shown += f"{line}\n"
            terminal.wait_for_shown_output(page)

        # The last command of each terminal must exit, and print nothing beyond what the page shows.
        for terminal in terminals.values():
            terminal.enter("echo closed")
            terminal.shown += "closed\n"
            terminal.wait_for_shown_output(page)
    return commands


def main() -> None:
    parser = argparse.ArgumentParser(description="Check the `console` blocks of pages against the real output.")
    parser.add_argument("pages", nargs="+", help="paths from the root of the repository, in reading order")
    parser.add_argument("--shell", default="bash", help="what starts bash, such as `docker exec -i NAME bash`")
    parser.add_argument("--node", default=SHOWN_NODE, help=f"the address that replaces {SHOWN_NODE} in commands")
    parser.add_argument("--commands-min", type=int, default=1, help="fail if the pages have fewer commands")
    arguments = parser.parse_args()

    commands = sum(type_page(page, arguments.shell.split(), arguments.node) for page in arguments.pages)
    if commands < arguments.commands_min:
        sys.exit(f"{arguments.pages} have {commands} commands, expected at least {arguments.commands_min}")
    print(f"{commands} commands print what {', '.join(arguments.pages)} shows")


if __name__ == "__main__":
    main()
