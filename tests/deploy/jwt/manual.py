"""Reads the commands of the manual, and the recipes that it links to."""

import re
import shlex
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[3]
GUIDE = "docs/guides/workload-identity.md"
REFERENCE = "docs/reference/jwts.md"
RECIPES = ROOT / "docs/recipes/jobs"


def blocks(heading: str, language: str = "sh", page: str = GUIDE) -> list[str]:
    """Returns the code blocks between a heading and the next one of any level."""
    sections = re.split(r"^##+ (.*)\n", (ROOT / page).read_text(), flags=re.MULTILINE)
    section = sections[sections.index(heading) + 1]
    return re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)


def block(heading: str, containing: str, page: str = GUIDE) -> str:
    """Returns the only shell block of a section that contains a text."""
    [found] = [code for code in blocks(heading, page=page) if containing in code]
    return found


def commands(code: str) -> list[list[str]]:
    """Returns the arguments of each `oarlock` command in a block."""
    lines = map(shlex.split, code.replace("\\\n", " ").splitlines())
    return [words[1:] for words in lines if words[:1] == ["oarlock"]]


def recipe(name: str) -> Any:  # noqa: ANN401
    return yaml.safe_load((RECIPES / name).read_text())
