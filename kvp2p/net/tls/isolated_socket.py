"""A TLS socket whose errors do not reach the other connections of its thread.

OpenSSL keeps one queue of errors for each thread. With OpenSSL 3.6, a write to a reset connection
leaves its error there, and CPython 3.14 and 3.15 do not clear it. The next call that would block,
on any connection, then fails with that error. So a stranger could end a link between two members.

Keeps true: a failed call leaves the queue empty. Only the deprecated `write` is not covered.
In and out: `contexts.py` makes each of our contexts use this class.
Source: https://github.com/python/cpython/issues/148594 (2026). Remove this module when each
supported CPython clears the queue itself.
"""

import socket
import ssl
from collections.abc import Buffer
from typing import Any


class IsolatedSocket(ssl.SSLSocket):
    """Clears the queue of errors. `recv` and `recv_into` call `read`; `sendall` calls `send`."""

    def do_handshake(self, block: bool = False) -> None:
        try:
            super().do_handshake(block)
        except OSError as error:
            self._clear_queue_after(error)
            raise

    def read(self, len: int = 1024, buffer: Any = None) -> Any:  # noqa: A002
        try:
            return super().read(len, buffer)
        except OSError as error:  # a read may write, too: it sends alerts
            self._clear_queue_after(error)
            raise

    def send(self, data: Buffer, flags: int = 0) -> int:
        try:
            return super().send(data, flags)
        except OSError as error:
            self._clear_queue_after(error)
            raise

    def unwrap(self) -> socket.socket:
        try:
            return super().unwrap()
        except OSError as error:
            self._clear_queue_after(error)
            raise

    def _clear_queue_after(self, error: OSError) -> None:
        if isinstance(error, (ssl.SSLWantReadError, ssl.SSLWantWriteError)):
            return
        # Python has no function for this, but it clears the queue when it creates a connection.
        self.context.wrap_bio(
            ssl.MemoryBIO(), ssl.MemoryBIO(), self.server_side, self.server_hostname
        )
