"""Delays the syncs of a server, as a slower disk would. Needs a C compiler."""

import subprocess
from pathlib import Path

from .waiting import TIMEOUT_S


class SlowDisk:
    """The disk of one server. It adds no delay at first."""

    def __init__(self, directory: Path, name: str) -> None:
        program = directory / "slow_disk"
        if not program.exists():
            source = Path(__file__).with_suffix(".c")
            subprocess.run(["cc", "-pthread", "-o", program, source], check=True, timeout=TIMEOUT_S)

        self._delay_file = directory / f"{name}.sync-delay"
        #: The words before the server's command.
        self.launcher = [str(program), str(self._delay_file)]

    def delay_syncs(self, delay_ms: int) -> None:
        """Makes each later sync take this much longer."""
        self._delay_file.write_text(str(delay_ms))
