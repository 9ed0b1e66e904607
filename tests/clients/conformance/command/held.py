"""The child process of `oarlock run`. It reports when it starts and exits.

The driver closes standard input to release the lock. SIGTERM means that the lock was lost.
"""

import os
import signal
import sys
import time


def note(what: str) -> None:
    """Writes a line with a single system call, because a signal handler may run at any point."""
    at = time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000
    os.write(1, f"{what} {at}\n".encode())


def lost(*_: object) -> None:
    """Reports the loss and exits, as `oarlock run` requests with SIGTERM."""
    note("lost")
    os._exit(0)


signal.signal(signal.SIGTERM, lost)
note("held " + ",".join(os.environ["OARLOCK_TOKENS"].split()))
sys.stdin.read()
signal.signal(signal.SIGTERM, signal.SIG_IGN)
note("ended")
