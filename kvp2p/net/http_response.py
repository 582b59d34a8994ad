"""Reads an HTTP response with `http.client`, and rejects one that is cut short.

The blocking client uses it, and so does a gateway that asks its leader.
"""

import http.client
import re
from typing import IO, Any, Final

_HEAD_LINES_MAX: Final = 100  # about as in `http.client`
_INTERIM: Final = re.compile(rb"\S+\s+1\d\d\s")
_FRAMING: Final = (b"content-length", b"transfer-encoding", b"connection")


class _Head:
    """Reads the head of a response from the socket, and passes some lines on to `http.client`.

    `http.client` accepts a head that is cut short, so this class raises IncompleteRead for one.
    Its header parser also takes a quarter of the time of a GET. So it gets only the headers that
    say where the body ends. `headers` has all of them.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._readline = file.readline
        self.close, self.flush = file.close, file.flush
        self.headers: list[tuple[bytes, bytes]] = []
        self._expects_status = True
        self._lines = 0

    def readline(self, bytes_max: int) -> bytes:
        while (line := self._readline(bytes_max)).endswith(b"\n"):
            self._lines += 1
            if self._lines > _HEAD_LINES_MAX:
                break
            if self._expects_status:
                self._expects_status = False
                self.headers.clear()
                # `http.client` skips only a 100. After another interim response, the next request
                # on this connection would get the real one.
                return b"HTTP/1.1 100 Continue\r\n" if _INTERIM.match(line) else line
            name, colon, value = line.partition(b":")
            if not colon:
                if line not in (b"\r\n", b"\n"):
                    break
                self._expects_status = True
                return line
            self.headers.append((name, value.strip()))
            if name.lower() in _FRAMING:
                return line
        is_cut = len(line) < bytes_max and not line.endswith(b"\n")
        raise http.client.IncompleteRead(line) if is_cut else http.client.HTTPException(line)


class StrictResponse(http.client.HTTPResponse):
    """A response that raises IncompleteRead wherever it is cut short."""

    fp: Any = None  # the finalizer reads it, also if Ctrl-C has interrupted `__init__`

    def begin(self) -> None:
        file, head = self.fp, _Head(self.fp)
        self.fp = head
        try:
            super().begin()
        finally:
            if not self.isclosed():
                self.fp = file
        self.raw_headers = head.headers

    def read_part(self, bytes_max: int) -> bytes:
        """Return the bytes of the body that have arrived, or b"" at its end."""
        part = self.read1(bytes_max)
        if not part and self.length:
            raise http.client.IncompleteRead(part)
        return part
