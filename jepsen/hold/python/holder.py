"""The Python clients of `oarlock-jepsen hold`.

They contend for a few locks, and increment a fenced counter while they hold one. The arguments are
the command line of the counter server, followed by the node addresses.
"""

from __future__ import annotations

import logging
import os
import random
import subprocess
import sys
import threading
import time

from oarlock import Client, Lock, LockLost, OarlockError, Refused, WaitTimeout

CLIENTS = 4
LOCKS = ["a", "b", "c", "d"]
#: In seconds. It is short, so that faults outlast a lease.
TTL = 2
#: Seconds between two critical sections.
PAUSE = 0.002
#: Maximum number of critical sections per grant.
SECTIONS_MAX = 50


class Counters:
    """A connection to the counter server, which responds to each line with one line."""

    def __init__(self, command: list[str]) -> None:
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)
        self._mutex = threading.Lock()

    def count(self, name: str, token: int) -> None:
        """Increments with a read and a write. Only the distributed lock makes this atomic."""
        value = self._step(f"read {name} {token}")
        if value != "refused":
            self._step(f"write {name} {token} {value}")

    def _step(self, words: str) -> str:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        with self._mutex:
            self._process.stdin.write(f"{words}\n")
            response = self._process.stdout.readline().strip()
        if not response:
            raise RuntimeError("the counter server has exited")
        return response


def hold(lock: Lock, counters: Counters, name: str) -> None:
    """Increments the counter a few times, as long as the lock is held."""
    for _ in range(random.randint(1, SECTIONS_MAX)):
        if lock.lost:
            break
        counters.count(name, lock.token)
        time.sleep(PAUSE)


def run_client(client: Client, counters: Counters) -> None:
    """Acquires locks in a loop, until an error occurs that no fault explains."""
    while True:
        name = random.choice(LOCKS)
        try:
            with client.lock(f"sections/{name}", ttl=TTL, wait=60) as lock:
                hold(lock, counters, name)
        except (LockLost, WaitTimeout):
            pass
        except Refused:
            raise
        except OarlockError:
            time.sleep(PAUSE)


def fail(why: threading.ExceptHookArgs) -> None:
    """Exits the process when one client fails."""
    threading.__excepthook__(why)
    os._exit(1)


def main() -> None:
    """Starts the clients."""
    # Faults are expected to cause lost locks, so do not log them.
    logging.disable()
    *command, endpoints = sys.argv[1:]
    client, counters = Client(endpoints), Counters(command)
    threading.excepthook = fail
    for _ in range(CLIENTS):
        threading.Thread(target=run_client, args=(client, counters)).start()


if __name__ == "__main__":
    main()
