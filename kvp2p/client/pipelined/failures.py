"""The errors of the client.

Keeps true: an error says whether the request may have reached the server [I10].
In and out: reads raise them; writes turn them into outcomes (`outcomes.py`).

    KvError
    └── ClientError
        ├── ConnectionLost       the connection ended before the response
        │   ├── NotSent          nothing was sent, so the server has not seen the request
        │   ├── Unanswered       the request was sent, at least in part
        │   └── ResponseInvalid  the server sent something that is not HTTP
        └── ReadRefused          the server answered a read with an error
            └── ReadUnavailable  ... that is temporary: retry later

A missing key is not an error.
"""

from __future__ import annotations

from typing import ClassVar

from kvp2p.core.errors import Blame, KvError


class ClientError(KvError):
    """The base of the client's errors. `scripts/programs/load_generator.py` counts errors by their
    `outcome`.
    """

    outcome: ClassVar[str] = "failed"


class ConnectionLost(ClientError):
    """The connection ended before the response. `sent` is true if any byte of the request was
    sent.
    """

    outcome = "lost"
    blame: ClassVar[Blame] = "world"
    sent: ClassVar[bool]

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason} ({'sent, not answered' if self.sent else 'not sent'})")
        self.reason = reason


class NotSent(ConnectionLost):
    """Nothing of the request was sent. It is safe to send it again."""

    sent = False
    retryable = True


class Unanswered(ConnectionLost):
    """The request was sent, at least in part, and no response came."""

    sent = True
    applied = "unknown"


class ResponseInvalid(ConnectionLost):
    """The server sent an invalid response. The connection was closed."""

    outcome = "invalid"
    sent = True
    applied = "unknown"
    blame = "peer"


class ReadRefused(ClientError):
    """The server answered a read with an error: `status`, `code` and `message`."""

    outcome = "read_refused"
    blame: ClassVar[Blame] = "caller"

    def __init__(
        self, status: int, code: str, message: str, retry_after_s: int | None = None
    ) -> None:
        super().__init__(f"{status} {code}: {message}")
        self.status = status
        self.code = code
        self.message = message
        self.retry_after_s = retry_after_s


class ReadUnavailable(ReadRefused):
    """The server cannot answer this read now (429 or 5xx), for example because it lacks the
    requested version.
    """

    outcome = "read_unavailable"
    retryable = True
    blame = "peer"
