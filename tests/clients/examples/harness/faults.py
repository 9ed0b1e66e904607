"""Puts known faults back into a copy of the repository, and checks that the trials catch them."""

from __future__ import annotations

import asyncio
import re
import shutil
import tempfile
from asyncio.subprocess import PIPE, STDOUT
from dataclasses import dataclass
from pathlib import Path

from .lab import run
from .sources import ROOT

PATCHES = ROOT / "tests/clients/examples/faults"


@dataclass(frozen=True)
class Fault:
    """A patch, the trial that must fail with it, and a pattern for the report of that trial."""

    patch: Path
    row: str
    trial: str
    report: str


def load() -> list[Fault]:
    """Reads the headers of all patches."""
    faults = []
    for patch in sorted(PATCHES.glob("*.patch")):
        header = dict(re.findall(r"(?m)^(Row|Trial|Says): (.*)$", patch.read_text()))
        faults.append(Fault(patch, header["Row"], header["Trial"], header["Says"]))
    return faults


def problems(row_names: set[str]) -> list[str]:
    """Returns one line for each patch whose row is gone. tests/tidy checks that the patches apply."""
    return [f"{fault.patch.name} names the unknown row {fault.row}" for fault in load() if fault.row not in row_names]


async def inject(fault: Fault) -> tuple[bool, str]:
    """Returns whether the trial catches the fault, and the trial's report."""
    with tempfile.TemporaryDirectory(prefix="oarlock-fault-") as tree:
        paths = await run("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=ROOT)
        for path in paths.splitlines():
            if (ROOT / path).exists():
                Path(tree, path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / path, Path(tree, path), follow_symlinks=False)
        await run("git", "apply", fault.patch, cwd=tree)

        command = [f"{tree}/tests/clients/examples/run", fault.row, "--trial", fault.trial]
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=STDOUT)
        report = (await process.communicate())[0].decode()
    return process.returncode == 1 and re.search(fault.report, report) is not None, report
