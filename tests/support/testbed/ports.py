"""Loopback ports that no concurrent test run uses."""

import random
import socket
from contextlib import AsyncExitStack, ExitStack

HOST = "127.0.0.1"

#: Above Linux's ephemeral ports, so that no outgoing connection takes the port of a node that is
#: restarting. The Rust tests and the test helpers of the client libraries use lower ports.
PORTS = range(61_000, 65_536)


def reserve_port(cleanup: ExitStack | AsyncExitStack, count: int = 1, port_max: int = 65_535) -> int:
    """Returns the first of `count` consecutive free ports, which stay reserved until `cleanup` is closed.

    A port also looks free before its server has started, and while that server restarts. The
    reservation is therefore a second socket, in Linux's abstract namespace and named after the port.
    Only one process can bind that name, and the kernel releases it if the process dies.
    """
    port_max = min(port_max, PORTS[-1])
    # A test may have seeded the global generator, and concurrent runs would then try the same ports.
    first_ports = range(PORTS.start, port_max - count + 2)
    for first_port in random.Random().sample(first_ports, len(first_ports)):
        with ExitStack() as reservations:
            try:
                for port in range(first_port, first_port + count):
                    reservation = reservations.enter_context(socket.socket(socket.AF_UNIX))
                    reservation.bind(f"\0oarlock-test-port-{port}")
                    _probe(port)
            except OSError:
                continue

            cleanup.enter_context(reservations.pop_all())
            return first_port

    raise RuntimeError(f"no port from {PORTS[0]} to {port_max} is free on {HOST}")


def _probe(port: int) -> None:
    """Raises `OSError` if a server listens on a port.

    The probe does not listen itself. A child process that another thread is starting would inherit
    its socket for a moment, and keep the real server from binding the port.
    """
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((HOST, port))
