"""The commands that build and start the driver of each language."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

#: The directory of the suite, and the root of the repository.
HERE = Path(__file__).resolve().parent.parent
ROOT = HERE.parent.parent.parent
#: Cargo's target directory. The suite also builds its drivers there.
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
BUILT = TARGET / "conformance"


@dataclass(frozen=True)
class Language:
    """The commands that build and start one driver. It runs in the root of the repository."""

    start: tuple[str, ...]
    build: tuple[str, ...] = ()
    build_in: str = "."
    #: Environment variables for the driver.
    variables: Mapping[str, str] = field(default_factory=dict)


SUITE = str(HERE.relative_to(ROOT))

LANGUAGES = {
    "command": Language(
        start=(sys.executable, f"{SUITE}/command/driver.py"),
    ),
    "python": Language(
        start=(sys.executable, f"{SUITE}/python/driver.py"),
        variables={"PYTHONPATH": "clients/python/src"},
    ),
    "rust": Language(
        build=("cargo", "build", "--locked", "--workspace", "--example", "conformance"),
        start=(str(TARGET / "debug/examples/conformance"),),
    ),
    "go": Language(
        build=("go", "build", "-o", str(BUILT / "go"), "."),
        build_in=f"{SUITE}/go",
        start=(str(BUILT / "go"),),
    ),
    "typescript": Language(
        start=("node", f"{SUITE}/typescript/driver.mjs"),
    ),
}


@dataclass(frozen=True)
class Driver:
    """A driver that is ready to start: a language, and arguments such as an injected bug."""

    name: str
    command: tuple[str, ...]
    variables: Mapping[str, str]

    @property
    def is_library(self) -> bool:
        """Whether one process makes all requests. The CLI's driver starts a process per lock."""
        return self.name != "command"


def driver(name: str) -> Driver:
    """Builds a driver. `python:new-request-id` passes an argument to the driver `python`."""
    language_name, *arguments = name.split(":")
    language = LANGUAGES.get(language_name)
    if language is None:
        sys.exit(f"unknown driver `{language_name}`; choose from {', '.join(LANGUAGES)}")
    if language.build:
        if shutil.which(language.build[0]) is None:
            sys.exit(f"install `{language.build[0]}`, which builds the driver `{language_name}`")
        print(f"building the driver `{language_name}`", flush=True)
        if subprocess.run(language.build, cwd=ROOT / language.build_in, check=False).returncode:
            sys.exit(f"the driver `{language_name}` failed to build; see the compiler output above")
    return Driver(name, (*language.start, *arguments), language.variables)
