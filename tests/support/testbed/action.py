"""oarlock's GitHub action, for the tests that run it with the binary under test."""

import shutil
from pathlib import Path

from .markdown import ROOT


def install_action(parent: Path) -> Path:
    """Copies the action under `parent` unless it is there, and returns its `GITHUB_ACTION_PATH`.

    The action downloads a release if its Cargo.toml names a repository. The copy's manifest is empty,
    so the action uses the binary in `PATH`.
    """
    checkout = parent / "oarlock-action"
    if not checkout.exists():
        shutil.copytree(ROOT / "cluster/action", checkout / "cluster/action")
        (checkout / "Cargo.toml").touch()
    return checkout / "cluster/action"
