"""The errors of the client, and the rule that tells a refused write from an unknown one.

Keeps true: only `OutcomeUnknown` and `BatchIncomplete` mean that a write may have been applied
[I10]. They are no `RequestFailed`, so code that retries after that never repeats such a write.

    KvError
    ├── RequestFailed        nothing was written; `code` says why
    │   ├── ConditionFailed  the key does not meet `if_version` or `if_exists`
    │   └── Unavailable      no node can serve the request now; retry later
    ├── OutcomeUnknown       the write was sent, but not confirmed
    ├── BatchIncomplete      some of many keys have one of these errors
    └── NotArrived           a wait has ended before all nodes showed the version

A missing key is not an error.
"""

import json
from typing import ClassVar, Final

from kvp2p.client.steps import ConnectionLost, NotSent
from kvp2p.core.errors import Blame, KvError
from kvp2p.core.limits import (
    EDGE_WRITE_BYTES_PER_SECOND,
    EDGE_WRITE_SECONDS_MAX,
    WRITE_DEADLINE_MS,
    WRITE_LARGE_MS_PER_MIB,
)
from kvp2p.schema.documents import Arrival
from kvp2p.schema.response import Response

OTHER_NAMESPACE: Final = "other_namespace"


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

    @property
    def is_misdirected(self) -> bool:
        """Whether an edge, or an old or lagging node, has refused what another one may serve."""
        # The event that ends a watch has no status.
        codes = {"namespace_not_held", "route_not_found", "upgrade_required", "write_not_found"}
        return self.status == 421 or self.code in codes or self.code == OTHER_NAMESPACE

    @property
    def is_missing_namespace(self) -> bool:
        """Whether no namespace has the name. This also happens briefly while titles are swapped."""
        return self.code in {"namespace_not_found", "namespace_not_held"}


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

    `wait_s` is 0 after the 504 of a node. Without that response, the write may still be applied
    until its deadline. If the write had an `idempotency_key`, you can instead repeat it with that.
    """

    applied = "unknown"
    blame = "world"

    def __init__(
        self, reason: str, wait_s: float = 0.0, idempotency_key: str | None = None
    ) -> None:
        super().__init__(reason)
        self.idempotency_key = idempotency_key
        self.wait_s = wait_s
        self.reason = reason

    def __str__(self) -> str:
        return f"the write may or may not have been applied: {self.reason}"


class BatchIncomplete(KvError):
    """`put_many` or `delete_many` has not written all keys. Each key is in one of three dicts.

    `written` has the versions. The keys in `refused` were not written, and may be sent again. Those
    in `unknown` may have been written.
    """

    applied = "unknown"
    blame = "world"

    def __init__(
        self,
        written: dict[str, str],
        refused: dict[str, RequestFailed],
        unknown: dict[str, OutcomeUnknown],
    ) -> None:
        super().__init__(written, refused, unknown)
        self.written = written
        self.refused = refused
        self.unknown = unknown

    def __str__(self) -> str:
        key, error = next(iter((self.unknown or self.refused).items()))
        counts = f"{len(self.written)} written, {len(self.refused)} refused"
        return f"{counts}, {len(self.unknown)} unknown. The key {key[:80]!r}: {error}"


class NotArrived(KvError):
    """The time of `wait` is over. `arrival` names the nodes that are missing, and says why."""

    retryable = True
    blame = "world"

    def __init__(self, arrival: Arrival) -> None:
        super().__init__(arrival)
        self.arrival = arrival

    def __str__(self) -> str:
        arrival, first = self.arrival, self.arrival.missing[0]
        missing = arrival.missing_members + arrival.missing_edges
        nodes = arrival.members + arrival.edges
        return f"{missing} of {nodes} nodes are missing, such as {first.name}: {first.message}"


def failure_of(
    result: Response | ConnectionLost, url: str, *, is_write: bool, body_bytes: int = 0
) -> RequestFailed | OutcomeUnknown:
    """Return the error for a lost connection to `url`, or for a response that is no success."""
    # Twice the deadline, because the request may not have reached the node yet. Guess.
    wait_s = (2 * WRITE_DEADLINE_MS + WRITE_LARGE_MS_PER_MIB * (body_bytes >> 20)) / 1_000
    wait_s += min(body_bytes // EDGE_WRITE_BYTES_PER_SECOND, EDGE_WRITE_SECONDS_MAX)
    if isinstance(result, NotSent):
        return Unavailable("not_sent", result.reason)
    if isinstance(result, ConnectionLost):
        if is_write:
            return OutcomeUnknown(result.reason, wait_s)
        return Unavailable("connection_lost", result.reason)
    status = result.status
    error = _error_of(result)
    code = error.get("code") or f"http_{status}"
    message = error.get("message") or f"{url} answered {status}, but not like a kvp2p node"
    applied = error.get("applied", "")
    # Nodes say in the body whether a write was applied. Any other answer may come from a proxy that
    # had already forwarded the write: nginx turns a 502 into 404 if its error page is missing.
    is_refused = status != 504 and applied == "no"
    if is_write and not is_refused:
        is_settled = status == 504 and applied == "unknown"
        reason = f"{status} {code}: {message}" if error else message
        return OutcomeUnknown(reason, 0.0 if is_settled else wait_s)
    kind = RequestFailed
    # A proxy that has lost its route answers 404.
    if status >= 500 or status == 429 or code == "http_404":
        kind = Unavailable
    elif code == "precondition_failed":
        kind = ConditionFailed
    retry_after = result.headers.get(b"retry-after", b"")
    return kind(code, message, status, int(retry_after) if retry_after.isdigit() else 0)


def is_foreign(failure: RequestFailed) -> bool:
    """Return whether a failure is the response of another program than a node, such as a proxy."""
    return failure.code in ("not_a_node", f"http_{failure.status}")


def _error_of(response: Response) -> dict[str, str]:
    """Return the texts in the error document of a node. Other bodies have none."""
    try:
        fields = json.loads(response.body)["error"].items()
    except ValueError, LookupError, TypeError, AttributeError:
        return {}
    texts = {name: text for name, text in fields if isinstance(text, str)}
    return texts if "applied" in texts else {}  # other programs also have an "error" with a "code"
