"""A client for values of any size. It sends the requests of workerd, one after the other.

Keeps true: it receives a value into one buffer, so that its own copies add little to the result.
"""

import random
import re
import socket
from collections import deque
from typing import Final

from scripts.programs.bench.peers.templates import WORKER_GET, WORKER_PUT, Address
from scripts.programs.bench.results import CannotMeasure

_ANSWER_SECONDS_MAX: Final = 120.0
_LENGTH: Final = re.compile(rb"(?i)content-length: (\d+)\r")
_IS_HIT: Final = re.compile(rb"(?i)cf-cache-status: HIT\r")


def value_of(number: int, size: int) -> bytes:
    """Return the value of a key. It ends with its only dot, as those of `templates.py` do."""
    return random.Random(number).randbytes(size - 1).replace(b".", b",") + b"."


class ValueClient:
    """One connection. Keys are given by their numbers. Raises CannotMeasure for any error."""

    def __init__(self, address: Address) -> None:
        host, _, port = address.host.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), _ANSWER_SECONDS_MAX)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._stream = self._socket.makefile("rb")
        self._numbers: deque[int] = deque()
        put = WORKER_PUT._replace(head=WORKER_PUT.head.replace("{length}", "LENGTH"), body="")
        numbers = iter(self._numbers.popleft, None)
        self._gets, self._puts = (
            template.requests(address, numbers) for template in (WORKER_GET, put)
        )

    def close(self) -> None:
        self._stream.close()
        self._socket.close()

    def put(self, number: int, value: bytes) -> None:
        self._numbers.append(number)
        self._ask(next(self._puts).replace(b"LENGTH", b"%d" % len(value), 1) + value)

    def get(self, number: int) -> tuple[bytes, bool]:
        """Return a value, and whether `CF-Cache-Status` says HIT."""
        self._numbers.append(number)
        head, value = self._ask(next(self._gets))
        return value, _IS_HIT.search(head) is not None

    def _ask(self, request: bytes) -> tuple[bytes, bytes]:
        try:
            self._socket.sendall(request)
            head = b""
            while (line := self._stream.readline()).strip():
                head += line
            length = _LENGTH.search(head)
            body = self._stream.read(int(length[1])) if length else b""
        except OSError as error:
            raise CannotMeasure(f"{request[:40]!r}: {error!r}") from error
        if not head.startswith(b"HTTP/1.1 2"):
            raise CannotMeasure(f"{request[:40]!r}: {head[:200]!r} {body[:300]!r}")
        return head, body
