"""System calls that keep the GIL.

Python releases the GIL for every system call, even one that cannot block. A thread that computes
then takes it, and the caller gets it back only after each such thread has had its turn of 5 ms.
Beside four of them, the background thread would make 50 system calls per second, for the requests
of the whole process. The calls that every request needs therefore go through `ctypes.PyDLL`, which
does not release the GIL. Where that is unavailable, as on Windows, the standard library makes them.
"""

from __future__ import annotations

import _socket
import os
from typing import Any

#: The most bytes that one `recv` returns.
_RECEIVE_BYTES_MAX = 64 * 1024

try:
    import ctypes

    _libc = ctypes.PyDLL(None, use_errno=True)
    _send, _recv, _getentropy = _libc.send, _libc.recv, _libc.getentropy
except (ImportError, AttributeError, OSError, TypeError):
    Socket: Any = _socket.socket
    random_bytes = os.urandom
else:
    _send.argtypes = _recv.argtypes = [ctypes.c_int, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int]
    _send.restype = _recv.restype = ctypes.c_ssize_t
    _getentropy.argtypes = [ctypes.c_char_p, ctypes.c_size_t]
    _received = ctypes.create_string_buffer(_RECEIVE_BYTES_MAX)

    def _checked(result: int) -> int:
        if result < 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))
        return result

    class _Socket(_socket.socket):
        """A socket that must be non-blocking. Only the background thread may read from it."""

        def send(self, data: Any, flags: int = 0) -> int:  # noqa: ANN401
            return _checked(_send(self.fileno(), bytes(data), len(data), flags))

        def recv(self, size: int, flags: int = 0) -> bytes:
            size = _checked(_recv(self.fileno(), _received, min(size, _RECEIVE_BYTES_MAX), flags))
            return bytes(memoryview(_received)[:size])

        def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:  # noqa: ANN401
            data = self.recv(nbytes or len(buffer), flags)
            buffer[: len(data)] = data
            return len(data)

    def _random_bytes(size: int, /) -> bytes:
        buffer = ctypes.create_string_buffer(size)
        # An old kernel or a seccomp filter may reject the call.
        return buffer.raw if _getentropy(buffer, size) == 0 else os.urandom(size)

    Socket, random_bytes = _Socket, _random_bytes
