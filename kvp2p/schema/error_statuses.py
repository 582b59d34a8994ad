"""The HTTP status of each error code of kvp2p.

Decides: the status of an error, whether a client may repeat the request, and whether the write was
applied.
Keeps true: only `outcome_unknown` says that a write may have been applied [I10].
"""

from dataclasses import dataclass
from typing import Final

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.errors import Applied, RequestError
from kvp2p.core.limits import VALUE_BYTES_MAX

RETRY_AFTER_SECONDS: Final = 1


@dataclass(frozen=True, slots=True)
class ErrorStatus:
    """The HTTP status of an error code.

    `applied` says whether a write that ended with this error was applied.
    """

    status: int
    meaning: str  # for docs/reference/error-codes.md
    retryable: bool = False
    applied: Applied = "no"


ERROR_STATUSES: Final[dict[str, ErrorStatus]] = {
    # The request is invalid.
    "bad_key": ErrorStatus(400, "the key is empty, or has an invalid encoding"),
    "bad_metadata": ErrorStatus(400, "the metadata is not valid JSON"),
    "bad_headers": ErrorStatus(400, "the headers of a value are invalid, or have over 512 bytes"),
    "bad_condition": ErrorStatus(400, "the condition of a write is invalid"),
    "bad_version": ErrorStatus(400, "a version is not 40 hex digits"),
    "bad_cursor": ErrorStatus(400, "the cursor is not one of this list"),
    "bad_position": ErrorStatus(400, "the position of a watch is invalid"),
    "bad_limit": ErrorStatus(400, "the limit of a list is out of range"),
    "bad_query": ErrorStatus(400, "a query parameter is unknown or invalid"),
    "bad_namespace": ErrorStatus(400, "the title or id of a namespace is invalid"),
    "bad_request": ErrorStatus(400, "a header or the body is invalid"),
    "bad_archive": ErrorStatus(400, "the member cannot use this bucket or key for the archive"),
    "bad_bucket": ErrorStatus(400, "the cluster has no bucket for values, or cannot use this one"),
    "bad_flag": ErrorStatus(400, "a value for a namespace of flags is not a valid flag"),
    "bad_context": ErrorStatus(400, "the context for the evaluation of a flag is invalid"),
    "too_many_flags": ErrorStatus(400, "the flags are too many to evaluate them together"),
    "malformed_request": ErrorStatus(400, "the request is not valid HTTP"),
    "bad_expiry": ErrorStatus(400, "the expiry is invalid, or too soon"),
    "namespace_limit": ErrorStatus(400, "no more namespaces can be created"),
    "member_limit": ErrorStatus(400, "no more members can join"),
    "edge_limit": ErrorStatus(400, "no more edges can join"),
    "unauthorized": ErrorStatus(401, "the token is missing, unknown or expired"),
    "sign_in_refused": ErrorStatus(
        401, "the JWT or the code is invalid, or does not match the rule"
    ),
    "forbidden": ErrorStatus(403, "the token lacks a permission"),
    "https_required": ErrorStatus(403, "this client must use HTTPS"),
    "address_not_allowed": ErrorStatus(403, "the token is bound to other addresses"),
    "admin_address_required": ErrorStatus(403, "the client is not in `admin_addresses`"),
    "quota_exceeded": ErrorStatus(
        403, "an account, a namespace or a trust rule has reached its limit"
    ),
    "key_not_found": ErrorStatus(404, "the key does not exist, or has expired"),
    "version_not_found": ErrorStatus(404, "the node does not have this version"),
    "namespace_not_found": ErrorStatus(404, "no namespace has this title or id"),
    "token_not_found": ErrorStatus(404, "no token has this id"),
    "rule_not_found": ErrorStatus(404, "no trust rule with this name is in force"),
    "account_not_found": ErrorStatus(404, "no account has this id"),
    "member_not_found": ErrorStatus(404, "no member has this id"),
    "edge_not_found": ErrorStatus(404, "no edge has this name"),
    "site_not_found": ErrorStatus(404, "no site has this name, or matches this pattern"),
    "write_not_found": ErrorStatus(404, "the outbox of this edge has no write with this id"),
    "route_not_found": ErrorStatus(404, "the path is unknown"),
    "method_not_allowed": ErrorStatus(405, "the path does not have this method"),
    "request_timeout": ErrorStatus(408, "the request did not arrive in time", retryable=True),
    "last_admin_token": ErrorStatus(409, "the last admin token cannot be revoked"),
    "shortens_time": ErrorStatus(
        409, "backups or the archive would reach back less far; `may_shorten` allows that"
    ),
    "upgrade_incomplete": ErrorStatus(
        409, "a feature needs `finalize`, or a member is too old for that, or silent"
    ),
    "namespace_not_empty": ErrorStatus(409, "deleting a namespace with keys needs `?recursive`"),
    "write_not_failed": ErrorStatus(409, "the queued write is neither rejected nor unknown"),
    "title_taken": ErrorStatus(409, "another namespace has this title"),
    "other_namespace": ErrorStatus(409, "the title does not name the id in `KV-Namespace`"),
    "rule_exists": ErrorStatus(409, "another trust rule has this name"),
    "not_a_counter": ErrorStatus(
        409, "an increment finds no whole number, or would exceed 2^53 - 1"
    ),
    "history_too_short": ErrorStatus(410, "the history of this node does not reach back that far"),
    "version_lost": ErrorStatus(410, "a recovery has dropped the version that the request names"),
    "precondition_failed": ErrorStatus(412, "a key does not meet its condition"),
    "value_too_large": ErrorStatus(413, "the value or the body is over its limit"),
    "metadata_too_large": ErrorStatus(413, "the metadata has over 1024 bytes"),
    "key_too_long": ErrorStatus(414, "the key has over 512 bytes"),
    "prefix_too_long": ErrorStatus(414, "the prefix has over 512 bytes"),
    "url_too_long": ErrorStatus(414, "the URL is over its limit"),
    "unsupported_body": ErrorStatus(415, "the body is compressed, encoded or multipart"),
    "range_not_satisfiable": ErrorStatus(416, "the range begins after the end of the value"),
    "expectation_failed": ErrorStatus(417, "`Expect` is not `100-continue`"),
    "namespace_not_held": ErrorStatus(421, "this edge does not hold the namespace; ask a member"),
    "member_required": ErrorStatus(421, "this edge does not administer, or refuses this write"),
    "edge_required": ErrorStatus(421, "a member has no outbox; ask the edge"),
    "upgrade_required": ErrorStatus(421, "the request needs a later release than this node has"),
    "idempotency_key_reused": ErrorStatus(
        422, "an earlier write with this idempotency key had other values"
    ),
    "too_many_idempotency_keys": ErrorStatus(
        429, "the account or the site has used its share of idempotency keys", retryable=True
    ),
    "overloaded": ErrorStatus(429, "too many requests are in progress", retryable=True),
    "too_many_writes": ErrorStatus(429, "the key was written a moment ago", retryable=True),
    "rate_limited": ErrorStatus(429, "the token is over its rate", retryable=True),
    "headers_too_large": ErrorStatus(431, "the headers are over their limit"),
    # The cluster cannot serve a valid request.
    "internal_error": ErrorStatus(500, "a bug; the log of the node has details"),
    "not_implemented": ErrorStatus(501, "the transfer coding is not supported"),
    "not_ready": ErrorStatus(503, "the node does not have the data yet", retryable=True),
    "not_caught_up": ErrorStatus(503, "the node lacks the requested version", retryable=True),
    "title_changed": ErrorStatus(503, "the namespace has just lost this title", retryable=True),
    "no_leader": ErrorStatus(503, "no leader takes writes", retryable=True),
    "node_unavailable": ErrorStatus(
        503, "the node process is restarting, or waits to migrate its store", retryable=True
    ),
    "deadline_passed": ErrorStatus(503, "the write waited for too long", retryable=True),
    "too_many_connections": ErrorStatus(503, "the gateway is at its limit", retryable=True),
    "unavailable": ErrorStatus(503, "the store or a peer has failed", retryable=True),
    "value_unavailable": ErrorStatus(
        503, "the key exists, but its value is still arriving, or cannot be fetched", retryable=True
    ),
    "bucket_unavailable": ErrorStatus(503, "the bucket did not store the value", retryable=True),
    "issuer_unavailable": ErrorStatus(503, "the issuer of a rule has failed", retryable=True),
    "audit_log_unavailable": ErrorStatus(503, "the audit log is full", retryable=True),
    "http_version_not_supported": ErrorStatus(505, "the HTTP version is not supported"),
    "disk_full": ErrorStatus(
        507, "the leader, a majority or the queuing edge has no room", retryable=True
    ),
    "outbox_full": ErrorStatus(507, "the outbox of this edge is at its limit", retryable=True),
    "outcome_unknown": ErrorStatus(504, "the write was not confirmed", applied="unknown"),
}


def failure_of(outcome: Outcome) -> RequestError:
    """Return the error for a write that was not acknowledged."""
    if outcome.ending is Ending.UNKNOWN:
        return RequestError("outcome_unknown", unknown_outcome_text(outcome.message))
    status = ERROR_STATUSES.get(outcome.code)
    if status is None or status.applied != "no":
        # The leader may run a newer kvp2p, and send a code that this node does not know. The write
        # was refused, so nothing was applied.
        return RequestError("unavailable", f"{outcome.code}: {outcome.message}")
    return RequestError(outcome.code, outcome.message)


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
