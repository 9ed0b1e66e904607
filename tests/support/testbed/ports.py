"""Loopback ports that no concurrent test run uses."""

import random
import socket
from contextlib import AsyncExitStack, ExitStack

HOST = "127.0.0.1"

#: Above Linux's ephemeral ports, so that no outgoing connection takes the port of a node that is
#: restarting. The Rust tests and the test helpers of the client libraries use lower ports.
PORTS = range(61_000, 65_536)


def reserve_port(cleanup: ExitStack | AsyncExitStack) -> int:
    """Returns a free port, which stays reserved until `cleanup` is closed.

    A port also looks free before its server has started, and while that server restarts. The
    reservation is therefore a second socket, in Linux's abstract namespace and named after the port.
    Only one process can bind that name, and the kernel releases it if the process dies.
    """
    # A test may have seeded the global generator, and concurrent runs would then try the same ports.
    for port in random.Random().sample(PORTS, len(PORTS)):
        reservation = socket.socket(socket.AF_UNIX)
        try:
            reservation.bind(f"\0oarlock-test-port-{port}")
            _probe(port)
        except OSError:
            reservation.close()
            continue

        cleanup.callback(reservation.close)
        return port

    raise RuntimeError(f"no port from {PORTS[0]} to {PORTS[-1]} is free on {HOST}")


def _probe(port: int) -> None:
    """Raises `OSError` if a server listens on a port.

    The probe does not listen itself. A child process that another thread is starting would inherit
    its socket for a moment, and keep the real server from binding the port.
    """
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((HOST, port))
