"""The HTTP status of each error code of kvp2p.

Decides: the status of an error, whether a client may repeat the request, and whether the write was
applied.
Keeps true: only `outcome_unknown` says that a write may have been applied [I10].
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvp2p.core.errors import Applied, RequestError
from kvp2p.core.limits import VALUE_BYTES_MAX

RETRY_AFTER_SECONDS: Final = 1


@dataclass(frozen=True, slots=True)
class ErrorStatus:
    """The HTTP status of an error code.

    `applied` says whether a write that ended with this error was applied.
    """

    status: int
    retryable: bool = False
    applied: Applied = "no"


ERROR_STATUSES: Final[dict[str, ErrorStatus]] = {
    # The request is invalid.
    "bad_key": ErrorStatus(400),
    "bad_metadata": ErrorStatus(400),
    "bad_condition": ErrorStatus(400),
    "bad_version": ErrorStatus(400),
    "bad_cursor": ErrorStatus(400),
    "bad_position": ErrorStatus(400),
    "bad_limit": ErrorStatus(400),
    "bad_query": ErrorStatus(400),
    "bad_namespace": ErrorStatus(400),
    "bad_request": ErrorStatus(400),
    "malformed_request": ErrorStatus(400),
    "bad_expiry": ErrorStatus(400),
    "namespace_limit": ErrorStatus(400),
    "unauthorized": ErrorStatus(401),
    "forbidden": ErrorStatus(403),
    "https_required": ErrorStatus(403),
    "address_not_allowed": ErrorStatus(403),
    "key_not_found": ErrorStatus(404),
    "version_not_found": ErrorStatus(404),
    "namespace_not_found": ErrorStatus(404),
    "token_not_found": ErrorStatus(404),
    "member_not_found": ErrorStatus(404),
    "route_not_found": ErrorStatus(404),
    "method_not_allowed": ErrorStatus(405),
    "request_timeout": ErrorStatus(408, retryable=True),
    "last_admin_token": ErrorStatus(409),
    "title_taken": ErrorStatus(409),
    "precondition_failed": ErrorStatus(412),
    "value_too_large": ErrorStatus(413),
    "metadata_too_large": ErrorStatus(413),
    "key_too_long": ErrorStatus(414),
    "prefix_too_long": ErrorStatus(414),
    "url_too_long": ErrorStatus(414),
    "expectation_failed": ErrorStatus(417),
    "overloaded": ErrorStatus(429, retryable=True),
    "too_many_writes": ErrorStatus(429, retryable=True),
    "rate_limited": ErrorStatus(429, retryable=True),
    "headers_too_large": ErrorStatus(431),
    # The cluster cannot serve a valid request.
    "internal_error": ErrorStatus(500),
    "not_implemented": ErrorStatus(501),
    "not_ready": ErrorStatus(503, retryable=True),
    "not_caught_up": ErrorStatus(503, retryable=True),
    "no_leader": ErrorStatus(503, retryable=True),
    "node_unavailable": ErrorStatus(503, retryable=True),
    "deadline_passed": ErrorStatus(503, retryable=True),
    "too_many_connections": ErrorStatus(503, retryable=True),
    "unavailable": ErrorStatus(503, retryable=True),
    "audit_log_unavailable": ErrorStatus(503, retryable=True),
    "version_not_supported": ErrorStatus(505),
    "disk_full": ErrorStatus(507, retryable=True),
    "outcome_unknown": ErrorStatus(504, applied="unknown"),
}


def unknown_outcome_text(reason: str) -> str:
    """Return the message of the 504 for a write."""
    return (
        f"{reason}. To learn whether it was applied, read the key under /v1 with the header "
        "KV-Consistency: linearizable"
    )


def value_too_large(value_bytes: int, *, is_all: bool = True) -> RequestError:
    """Return the error for a value over the limit.

    `is_all` is False if only the first `value_bytes` were read. The value may then be longer.
    """
    more = "" if is_all else " or more"
    return RequestError(
        "value_too_large",
        f"the value is {value_bytes} bytes{more}; the limit is {VALUE_BYTES_MAX}",
        VALUE_BYTES_MAX,
        value_bytes,
    )
