"""The errors of `Client` and `AsyncClient`.

Keeps true: only `OutcomeUnknown` means that a write may have been applied [I10]. It is not a
`RequestFailed`, so code that retries after a `RequestFailed` never repeats such a write.

    KvError
    ├── RequestFailed        nothing was written; `code` says why
    │   ├── ConditionFailed  the key does not meet `if_version` or `if_exists`
    │   └── Unavailable      no node can serve the request now; retry later
    └── OutcomeUnknown       the write was sent, but not confirmed

A missing key is not an error.
"""

from __future__ import annotations

from typing import ClassVar

from kvp2p.client.pipelined import ConnectionLost, NotSent, Response, Unknown
from kvp2p.client.pipelined.outcomes import failed_write, read_failure
from kvp2p.core.errors import Blame, KvError
from kvp2p.core.limits import WRITE_DEADLINE_MS, WRITE_LARGE_MS_PER_MIB


class RequestFailed(KvError):
    """Nothing was written. `code` is the node's error code, such as `namespace_not_found`.

    `status` is the HTTP status, or 0 without one. The node may ask for a pause of `retry_after_s`.
    """

    blame: ClassVar[Blame] = "caller"

    def __init__(self, code: str, message: str, status: int = 0, retry_after_s: int = 0) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message
        self.status = status
        self.retry_after_s = retry_after_s

    def __str__(self) -> str:
        return self.message


class ConditionFailed(RequestFailed):
    """A key does not meet the condition of the write. Read it again before you retry."""


class Unavailable(RequestFailed):
    """No node can serve the request now. Without an answer of the last node that was asked, `code`
    is `not_sent` or `connection_lost`.
    """

    retryable = True
    blame = "world"


class OutcomeUnknown(KvError):
    """The write may or may not have been applied. To learn which, wait for `wait_s` seconds, and
    then read the key with `linearizable=True`.

    `wait_s` is 0 after the 504 of a node. Without one, the write may be applied until its deadline.
    """

    applied = "unknown"
    blame = "world"

    def __init__(self, reason: str, wait_s: float = 0.0) -> None:
        super().__init__(reason)
        self.wait_s = wait_s
        self.reason = reason

    def __str__(self) -> str:
        return f"the write may or may not have been applied: {self.reason}"


def failure_of(
    result: Response | ConnectionLost, *, is_write: bool, body_bytes: int = 0
) -> RequestFailed | OutcomeUnknown:
    """Return the error for an error response, or for a lost connection."""
    if is_write and isinstance(outcome := failed_write(result), Unknown):
        # Twice the deadline, because the request may not have reached the node yet. Guess.
        wait_ms = 2 * WRITE_DEADLINE_MS + WRITE_LARGE_MS_PER_MIB * (body_bytes >> 20)
        return OutcomeUnknown(outcome.reason, 0.0 if outcome.is_settled else wait_ms / 1_000)
    if isinstance(result, ConnectionLost):
        code = "not_sent" if isinstance(result, NotSent) else "connection_lost"
        return Unavailable(code, result.reason)
    error = read_failure(result)
    kind = RequestFailed
    if error.retryable:
        kind = Unavailable
    elif error.code == "precondition_failed":
        kind = ConditionFailed
    return kind(
        error.code or f"http_{error.status}",
        error.message or f"status {error.status}",
        error.status,
        error.retry_after_s or 0,
    )
