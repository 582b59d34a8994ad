"""The outputs of the audit log: a file, stdout or syslog.

Decides: how lines are encoded and written.
Keeps true: lines of several processes never mix, and a file has only whole lines. A file never
exceeds its limit [I9].
In and out: whole lines in. `write` returns how many of them were written, or raises OSError if none
was. These calls may block, so only the thread of `AuditLog` makes them.
Source: RFC 5424 (2009) for syslog messages, RFC 5426 (2009) for syslog over UDP.
"""

import errno
import fcntl
import math
import os
import re
import select
import socket
from collections.abc import Sequence
from itertools import accumulate, takewhile
from pathlib import Path
from typing import Final, Protocol

from kvp2p.net.name_lookups import RESOLVER_SECONDS, look_up
from kvp2p.runtime.audit.settings import ROTATED, AuditSettings, Destination, parse_destination

# "log audit" in RFC 5424, section 6.2.1
_FACILITY: Final = 13
_WARNING: Final = 4
_INFORMATIONAL: Final = 6
_HOST_CHARS_MAX: Final = 255
_SEND_SECONDS_MAX: Final = 1.0  # a syslog server that stops reading blocks its socket; guess


class Output(Protocol):
    """Where lines go."""

    def encode(self, time: str, operation: str, document: bytes, *, is_refused: bool) -> bytes:
        """Return the line for an event. `document` is its JSON, without a newline."""
        ...

    def write(self, lines: Sequence[bytes]) -> int:
        """Write lines, and return how many were written. Raises OSError if none was."""
        ...

    def room_for_refusals(self) -> float:
        """Return how many more bytes lines about refused attempts may take."""
        ...

    def close(self) -> None: ...


def output_of(settings: AuditSettings, directory: Path) -> Output:
    """Return the output of these settings. The first `write` opens it.

    The path of a file is relative to `directory`.
    """
    destination = parse_destination(settings.to)
    if destination.kind == "file":
        return FileOutput(directory / destination.path, settings.bytes_max)
    return StdoutOutput() if destination.kind == "stdout" else SyslogOutput(destination)


class _JsonLines:
    """The encoding of a file and of stdout."""

    def encode(self, _time: str, _operation: str, document: bytes, *, is_refused: bool) -> bytes:
        return document + b"\n"


class FileOutput(_JsonLines):
    """A file that all processes of a node share. Other programs may rename or truncate it."""

    def __init__(self, path: Path, bytes_max: int) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._descriptor = -1

    def write(self, lines: Sequence[bytes]) -> int:
        """Append the lines that fit."""
        self._open()
        fcntl.flock(self._descriptor, fcntl.LOCK_EX)
        try:
            return self._append(lines)
        finally:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)

    def _append(self, lines: Sequence[bytes]) -> int:
        room = self._bytes_max - os.fstat(self._descriptor).st_size
        ends = [end for end in accumulate(map(len, lines)) if end <= room]
        if not ends:
            raise OSError(
                errno.EFBIG,
                f"{self._path} has reached bytes_max ({self._bytes_max}); rotate the file",
            )
        written = os.write(self._descriptor, b"".join(lines[: len(ends)]))
        count = sum(end <= written for end in ends)
        self._remove_part(written - (ends[count - 1] if count else 0))
        if not count:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return count

    def room_for_refusals(self) -> float:
        """Keep the second half of the file for operations that were carried out."""
        try:
            return self._bytes_max / 2 - self._path.stat().st_size
        except OSError:
            return self._bytes_max / 2  # `write` creates the file, or reports the error

    def _remove_part(self, part_bytes: int) -> None:
        """Remove the beginning of a line whose end did not fit on the disk.

        It is at the end of the file, because this process holds the lock.
        """
        if part_bytes:
            size = os.fstat(self._descriptor).st_size
            os.ftruncate(self._descriptor, max(0, size - part_bytes))

    def _open(self) -> None:
        """Open the file. Open it again if the path now leads to another file, or to none."""
        if self._descriptor >= 0:
            if self._is_at_path():
                return
            self.close()
        self._descriptor = os.open(
            self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600
        )

    def _is_at_path(self) -> bool:
        try:
            return os.path.samestat(self._path.stat(), os.fstat(self._descriptor))
        except FileNotFoundError:
            return False

    def close(self) -> None:
        """Close the file. The next `write` opens it again."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


class RotatingFileOutput(FileOutput):
    """A file that is never full: it then replaces the file before it, and a new one begins."""

    def write(self, lines: Sequence[bytes]) -> int:
        while True:
            self._open()
            fcntl.flock(self._descriptor, fcntl.LOCK_EX)
            try:
                if os.fstat(self._descriptor).st_size + len(lines[0]) <= self._bytes_max:
                    return self._append(lines)
                if self._is_at_path():  # otherwise another process has just rotated it
                    self._path.replace(f"{self._path}{ROTATED}")
            finally:
                fcntl.flock(self._descriptor, fcntl.LOCK_UN)


class StdoutOutput(_JsonLines):
    """Standard output, which all processes of a node share.

    A pipe accepts up to PIPE_BUF bytes in one piece. Longer writes of several processes could mix.
    """

    def __init__(self, descriptor: int = 1) -> None:
        self._descriptor = descriptor

    def write(self, lines: Sequence[bytes]) -> int:
        """Write all lines, in pieces of up to PIPE_BUF bytes."""
        written = 0
        while written < len(lines):
            ends = accumulate(map(len, lines[written:]))
            count = max(1, sum(1 for _ in takewhile(lambda end: end <= select.PIPE_BUF, ends)))
            try:
                os.write(self._descriptor, b"".join(lines[written : written + count]))
            except OSError:
                if not written:
                    raise
                break
            written += count
        return written

    def room_for_refusals(self) -> float:
        return math.inf

    def close(self) -> None:
        """Leave stdout open."""


class SyslogOutput:
    """A syslog server, on a unix socket or over UDP. Each line is a datagram."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._socket: socket.socket | None = None
        host = re.sub(r"[^\x21-\x7e]", "", socket.gethostname())[:_HOST_CHARS_MAX]
        self._source = f"{host or '-'} kvp2p {os.getpid()}"

    def encode(self, time: str, operation: str, document: bytes, *, is_refused: bool) -> bytes:
        """Return a syslog message. The operation is its message id."""
        priority = 8 * _FACILITY + (_WARNING if is_refused else _INFORMATIONAL)
        return f"<{priority}>1 {time} {self._source} {operation} - ".encode("ascii") + document

    def write(self, lines: Sequence[bytes]) -> int:
        count = 0
        try:
            if self._socket is None:
                self._socket = self._connect()
            for line in lines:
                self._socket.send(line)
                count += 1
        except OSError:
            self.close()  # connect again next time, because the server may have been restarted
            if not count:
                raise
        return count

    def room_for_refusals(self) -> float:
        return math.inf

    def _connect(self) -> socket.socket:
        kind, path, host, port = self._destination
        family: int = socket.AF_UNIX
        address: tuple[object, ...] | str = path
        if kind == "udp":
            found, *_ = look_up(host, RESOLVER_SECONDS).addresses
            family, _, _, _, address = socket.getaddrinfo(found, port, type=socket.SOCK_DGRAM)[0]
        connected = socket.socket(family, socket.SOCK_DGRAM)
        connected.settimeout(_SEND_SECONDS_MAX)
        try:
            connected.connect(address)
        except OSError:
            connected.close()
            raise
        return connected

    def close(self) -> None:
        """Close the socket. The next `write` opens it again."""
        connected, self._socket = self._socket, None
        if connected is not None:
            connected.close()
