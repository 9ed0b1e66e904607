"""The pages of the manual about JWTs, their commands, and the recipes that they link to."""

import shlex
from typing import Any

import yaml

from testbed.markdown import ROOT

GUIDE = "docs/guides/workload-identity.md"
REFERENCE = "docs/reference/jwts.md"
RECIPES = ROOT / "docs/recipes/jobs"


def commands(code: str) -> list[list[str]]:
    """Returns the arguments of each `oarlock` command in a block."""
    lines = map(shlex.split, code.replace("\\\n", " ").splitlines())
    return [words[1:] for words in lines if words[:1] == ["oarlock"]]


def recipe(name: str) -> Any:  # noqa: ANN401
    return yaml.safe_load((RECIPES / name).read_text())
