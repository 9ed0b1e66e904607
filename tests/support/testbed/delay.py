"""A TCP proxy that gives the connections between nodes the round trip of a link between regions.

One proxy stands in front of the peer port of each node, and delays both directions by half of the round
trip. Unlike netem, it needs neither root nor support in the kernel. It does not delay TCP's handshake and
acknowledgements, which hardly matter for small messages on open connections.
"""

import contextlib
import queue
import random
import socket
import statistics
import threading
import time
from dataclasses import dataclass

from .ports import HOST, reserve_port
from .waiting import TIMEOUT_S

#: The chunks in flight in one direction of a connection. Beyond that, the proxy stops reading.
CHUNKS_MAX = 4096

#: Data, and the monotonic time at which to deliver it. Empty data is the end of the stream.
Chunks = queue.Queue[tuple[bytes, float]]


@dataclass
class Link:
    """The delays of any number of proxies. A change applies to the data that they read from then on."""

    round_trip_ms: float = 0
    #: The limit of a random extra delay for each chunk, in each direction. Chunks keep their order.
    jitter_ms: float = 0

    def next_delay_s(self) -> float:
        """Returns the delay of one chunk in one direction."""
        return (self.round_trip_ms / 2 + random.uniform(0, self.jitter_ms)) / 1000


def start_proxy(cleanup: contextlib.ExitStack, target_port: int, link: Link) -> int:
    """Accepts connections for `target_port` until `cleanup` is closed. Returns the port of the proxy."""
    port = reserve_port(cleanup)
    listener = cleanup.enter_context(socket.create_server((HOST, port)))
    # Closing the socket would not wake the thread that waits in `accept`.
    cleanup.callback(listener.shutdown, socket.SHUT_RDWR)
    threading.Thread(target=_accept, args=(listener, target_port, link), daemon=True).start()
    return port


def measure_round_trip_ms(link: Link) -> float:
    """Returns the median time in which a byte passes through a proxy and back."""
    with contextlib.ExitStack() as cleanup:
        listener = cleanup.enter_context(socket.create_server((HOST, reserve_port(cleanup))))
        listener.settimeout(TIMEOUT_S)
        proxy_port = start_proxy(cleanup, listener.getsockname()[1], link)
        client = cleanup.enter_context(socket.create_connection((HOST, proxy_port), TIMEOUT_S))
        server = cleanup.enter_context(listener.accept()[0])
        server.settimeout(TIMEOUT_S)

        round_trips_ms = []
        for _ in range(11):
            sent_at = time.monotonic()
            client.sendall(b"x")
            server.sendall(server.recv(1))
            client.recv(1)
            round_trips_ms.append(1000 * (time.monotonic() - sent_at))
    return statistics.median(round_trips_ms)


def _accept(listener: socket.socket, target_port: int, link: Link) -> None:
    with contextlib.suppress(OSError):
        while True:
            source, _ = listener.accept()
            threading.Thread(target=_serve, args=(source, target_port, link), daemon=True).start()


def _serve(source: socket.socket, target_port: int, link: Link) -> None:
    """Forwards one connection until both directions have ended."""
    # If the target has not started yet, the connection is closed, and its peer connects again.
    with source, contextlib.suppress(OSError), socket.create_connection((HOST, target_port)) as target:
        threads = []
        for reader, writer in ((source, target), (target, source)):
            writer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Reading continues while earlier data waits, or the delays would add up.
            chunks = Chunks(CHUNKS_MAX)
            threads.append(threading.Thread(target=_receive, args=(reader, chunks, link), daemon=True))
            threads.append(threading.Thread(target=_deliver, args=(writer, chunks), daemon=True))

        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


def _receive(reader: socket.socket, chunks: Chunks, link: Link) -> None:
    with contextlib.suppress(OSError):
        while data := reader.recv(65_536):
            chunks.put((data, time.monotonic() + link.next_delay_s()))
    chunks.put((b"", time.monotonic() + link.next_delay_s()))


def _deliver(writer: socket.socket, chunks: Chunks) -> None:
    while True:
        data, deliver_at = chunks.get()
        time.sleep(max(0, deliver_at - time.monotonic()))

        # After an error, the queue is still drained, so that `_receive` cannot block on it.
        with contextlib.suppress(OSError):
            if data:
                writer.sendall(data)
            else:
                writer.shutdown(socket.SHUT_WR)
        if not data:
            return
