"""A name server on loopback, which a driver uses through the real resolver of its language.

Resolvers read `/etc/resolv.conf`, and that file cannot specify a port. The server therefore binds
port 53 of a random loopback address, and the driver runs in a mount namespace with a replacement for
the file. Both steps need root.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from testbed import in_thread

from .failure import UnsupportedHostError

#: The host names of the endpoints.
HOST_NAMES = ("node1.locks.test", "node2.locks.test")

#: The header flags of a successful response, of SERVFAIL, and of NXDOMAIN.
NO_ERROR, SERVER_FAILURE, NO_SUCH_NAME = 0x8180, 0x8182, 0x8183
HEADER_BYTES = 12
#: The type and class at the end of a query for an IPv4 address.
IPV4_QUERY = struct.pack(">HH", 1, 1)
#: A pointer to the queried name, the type and class, a TTL of 0 s, and the length of the address.
RECORD_HEAD = b"\xc0\x0c" + IPV4_QUERY + struct.pack(">IH", 0, 4)

#: Mounts the files in the directory `$0` over those in /etc, and executes the other arguments.
MOUNT_SCRIPT = 'for file in "$0"/*; do mount --bind "$file" "/etc/${file##*/}" || exit; done; exec "$@"'


class NameServer:
    """Responds to DNS queries, with the faults that a scenario sets."""

    def __init__(self, listener: socket.socket, directory: Path) -> None:
        #: The IPv4 addresses of every name. Without any, the response is "no such name".
        self.addresses = ["127.0.0.1"]
        #: The delay of each response, in seconds.
        self.delay = 0.0
        #: The prefix of a command line that makes the command use this server.
        self.launcher = ("unshare", "--mount", "sh", "-c", MOUNT_SCRIPT, str(directory))
        self._listener = listener
        self._is_failing = False
        self._is_responsive = asyncio.Event()
        self._is_responsive.set()

    def fail(self) -> None:
        """Responds to all further queries with SERVFAIL."""
        self._is_failing = True

    def hang(self) -> None:
        """Withholds all responses until `heal`."""
        self._is_responsive.clear()

    def heal(self) -> None:
        """Ends the faults. Some runtimes cannot exit while a lookup hangs."""
        self._is_failing = False
        self._is_responsive.set()

    async def serve(self) -> None:
        """Responds to queries until it is cancelled."""
        async with asyncio.TaskGroup() as responses:
            while True:
                query, sender = await asyncio.get_running_loop().sock_recvfrom(self._listener, 2048)
                responses.create_task(self._respond(query, sender))

    async def _respond(self, query: bytes, sender: tuple[str, int]) -> None:
        await self._is_responsive.wait()
        await asyncio.sleep(self.delay)

        # The question is a name that ends with a zero byte, followed by its type and class.
        name_end = query.index(0, HEADER_BYTES) + 1
        question = query[HEADER_BYTES : name_end + len(IPV4_QUERY)]
        flags = SERVER_FAILURE if self._is_failing else NO_ERROR if self.addresses else NO_SUCH_NAME
        addresses = self.addresses if flags == NO_ERROR and question.endswith(IPV4_QUERY) else []
        records = [RECORD_HEAD + socket.inet_aton(address) for address in addresses]
        header = query[:2] + struct.pack(">5H", flags, 1, len(records), 0, 0)
        self._listener.sendto(b"".join([header, question, *records]), sender)


def _write_resolver_files(directory: Path, address: str) -> None:
    # With the default timeout of 5 s, the resolver would give up on a delayed response.
    (directory / "resolv.conf").write_text(f"nameserver {address}\noptions timeout:30 attempts:1\n")
    (directory / "nsswitch.conf").write_text("passwd: files\nhosts: files dns\n")


@contextlib.asynccontextmanager
async def run_name_server() -> AsyncIterator[NameServer]:
    """Runs a name server. Raises `UnsupportedHostError` without the privileges for it."""
    with socket.socket(type=socket.SOCK_DGRAM) as listener, tempfile.TemporaryDirectory() as directory:
        # The seed of the scenario is the same for all drivers, so it must not select the address.
        address = "127.53.{}.{}".format(*random.Random().sample(range(1, 255), 2))
        _write_resolver_files(Path(directory), address)
        server = NameServer(listener, Path(directory))

        try:
            listener.bind((address, 53))
            await in_thread(subprocess.run, [*server.launcher, "true"], check=True, stderr=subprocess.DEVNULL)
        except (PermissionError, FileNotFoundError, subprocess.CalledProcessError) as error:
            raise UnsupportedHostError("it needs root, for port 53 and `unshare --mount`") from error

        listener.setblocking(False)
        serving = asyncio.ensure_future(server.serve())
        try:
            yield server
        finally:
            serving.cancel()
            await asyncio.wait([serving])
