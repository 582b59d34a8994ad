"""A non-blocking TLS connection that is used like a socket.

Keeps true: `recv` and `send` raise BlockingIOError where a plain socket would. So the code for
plain connections also serves encrypted ones. After `recv`, no received bytes wait in the TLS
library, so the caller can wait for the socket itself.
In and out: a connected socket in. The `TlsSocket` owns it from then on.
"""

import socket
import ssl
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import trio

from kvp2p.core.errors import TlsFailed
from kvp2p.net.addresses import tls_problem

# TLS sends data in records of at most this size (RFC 8446, section 5.1).
_RECORD_BYTES_MAX: Final = 16_384
# A step of a handshake takes up to some milliseconds. With this lock, there is only one step in
# each round of trio's scheduler. So a crowd of new clients does not delay the others.
# Each thread that runs trio has its own.
_handshake_lock: Final = trio.lowlevel.RunVar[trio.Lock | None]("handshake_lock", None)


class TlsSocket:
    """An encrypted connection, after its handshake."""

    __slots__ = ("_tls", "_was_cut", "family")

    def __init__(self, tls: ssl.SSLSocket) -> None:
        self._tls = tls
        self._was_cut = False  # see `shutdown`
        self.family = tls.family

    def recv(self, count: int) -> bytes:
        """Return at most `count` received bytes, or b"" at the end.

        `count` must be at least the size of a record, 16384.
        """
        if self._was_cut:
            return socket.socket.recv(self._tls, count)
        try:
            data = self._tls.recv(count)
            if len(data) < _RECORD_BYTES_MAX:
                return data
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None
        return self._with_next_records(data, count)

    def _with_next_records(self, data: bytes, count: int) -> bytes:
        """Also return the records behind a full one. So a large message takes few calls."""
        records = [data]
        left = count - len(data)
        # Read only whole records. The rest of a record would wait in the TLS library, and the
        # kernel would not report it.
        while left >= _RECORD_BYTES_MAX:
            try:
                data = self._tls.recv(left)
            except ssl.SSLWantReadError, ssl.SSLWantWriteError:
                break
            if not data:
                break  # the next call reports the end again
            records.append(data)
            left -= len(data)
        return b"".join(records)

    def recv_into(self, buffer: bytearray) -> int:
        """Receive into a buffer, and return the number of bytes. 0 means the end."""
        try:
            return self._tls.recv_into(buffer)
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None

    def send(self, data: bytes | memoryview) -> int:
        """Send bytes, and return how many of them were accepted.

        After a BlockingIOError, the next call must begin with the same bytes, because some of them
        may already be encrypted.
        """
        try:
            sent = self._tls.send(data)
            if sent == len(data):
                return sent
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            raise BlockingIOError from None
        # The library sends one record at a time.
        left = memoryview(data)[sent:]
        with suppress(ssl.SSLWantReadError, ssl.SSLWantWriteError):
            while left:
                left = left[self._tls.send(left) :]
        return len(data) - len(left)

    def sendmsg(self, buffers: Iterable[memoryview]) -> int:
        """Send several buffers, as `send` does."""
        total = 0
        for buffer in filter(None, buffers):
            try:
                total += (sent := self.send(buffer))
            except BlockingIOError:
                if total:
                    break
                raise
            if sent < len(buffer):
                break
        return total

    def shutdown(self, how: int) -> None:
        """Tell the other side that no more data follows.

        If received bytes are still unread, the TLS library cannot decrypt anything after this. Then
        `recv` returns encrypted bytes. The caller must drop them, but it notices the end.
        """
        try:
            self._tls.unwrap()
        except ssl.SSLWantReadError:
            pass  # the answer of the other side has not arrived yet
        except OSError, ValueError:
            self._was_cut = True
        # The method of `ssl.SSLSocket` would also end the decryption of what still arrives.
        socket.socket.shutdown(self._tls, how)

    def fileno(self) -> int:
        return self._tls.fileno()

    def setsockopt(self, level: int, option: int, value: Any) -> None:
        self._tls.setsockopt(level, option, value)

    def getsockopt(self, level: int, option: int, size: int = 0) -> Any:
        return self._tls.getsockopt(level, option, size)

    def getpeername(self) -> Any:
        return self._tls.getpeername()

    def close(self) -> None:
        self._tls.close()

    @property
    def certificate(self) -> bytes | None:
        """The certificate of the other side (DER), or None if it has sent none."""
        return self._tls.getpeercert(binary_form=True)

    @property
    def common_name(self) -> str:
        """The name in the certificate of the other side, or "" if it has sent none.

        Raises OSError or ValueError if the certificate has a name that is no text.
        """
        subject: Any = (self._tls.getpeercert() or {}).get("subject", ())
        names = (value for part in subject for field, value in part if field == "commonName")
        return next(names, "")


async def open_tls(
    plain: socket.socket, context: ssl.SSLContext, *, server_side: bool, host: str | None = None
) -> TlsSocket:
    """Encrypt a connection: wait for the TLS handshake, and return the encrypted connection.

    A client checks that the certificate is valid for `host`, unless its context says otherwise.
    Raises TlsFailed, and closes the socket after every error. The caller limits the time.
    """
    if (lock := _handshake_lock.get()) is None:
        _handshake_lock.set(lock := trio.Lock())
    tls = None
    try:
        plain.setblocking(False)
        tls = context.wrap_socket(
            plain, server_side=server_side, do_handshake_on_connect=False, server_hostname=host
        )
        while True:
            try:
                async with lock:
                    tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(tls)
            except ssl.SSLWantWriteError:
                await trio.lowlevel.wait_writable(tls)
    except BaseException as error:
        (tls or plain).close()
        if isinstance(error, OSError):
            raise TlsFailed(tls_problem(error)) from error
        raise
    return TlsSocket(tls)
