"""Runs the shell commands of the manual."""

import subprocess
from pathlib import Path

from plane import LAB
from testbed import markdown


def block(page: str, heading: str, index: int = 0, language: str = "sh") -> str:
    """Returns a code block from a section of a page under docs/."""
    return markdown.code(f"docs/{page}", heading, language)[index]


class Shell:
    """A bash session, which keeps variables and functions between commands."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        subprocess.run(["cp", "-r", "cluster", directory], check=True)
        self.process = subprocess.Popen(
            ["bash", "-euo", "pipefail"],
            cwd=directory,
            text=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )

    def __call__(self, commands: str, status: int = 0) -> str:
        assert self.process.stdin and self.process.stdout
        print(f"{{ {commands}\n}} </dev/null; echo \f$?", file=self.process.stdin, flush=True)
        output = ""
        with (LAB / "terminal.log").open("a", buffering=1) as log:
            log.write(f"$ {commands}\n")
            for line in self.process.stdout:
                log.write(line)
                output += line
                if "\f" in line:
                    break
        assert output.endswith(f"\f{status}\n"), f"{commands}\n{output}"
        return output.rpartition("\f")[0]

    def fails(self, commands: str) -> str:
        return self(f"{commands} && true", status=1)
