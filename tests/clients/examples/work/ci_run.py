"""Runs the steps of a CI recipe as a runner does. The argument is a JSON file with the steps.

A step has a `command`, its `variables`, and `when`: `on_success`, `on_failure_too`, or `on_cancel_too`.
SIGTERM cancels the run, and is passed to the first process of the current step.
"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path


def main() -> int:
    """Returns 0 if all steps have succeeded."""
    current: subprocess.Popen[bytes] | None = None
    is_canceled = has_failed = False

    def cancel(*_: object) -> None:
        nonlocal is_canceled
        is_canceled = True
        if current is not None:
            current.terminate()

    signal.signal(signal.SIGTERM, cancel)
    for step in json.loads(Path(sys.argv[1]).read_text()):
        if is_canceled and step["when"] != "on_cancel_too":
            continue
        if has_failed and step["when"] == "on_success":
            continue
        current = subprocess.Popen(step["command"], env=os.environ | step["variables"])
        has_failed |= current.wait() != 0
    return 1 if has_failed or is_canceled else 0


sys.exit(main())
