"""Responses of the Workers binding protocol. Their error text is in the reason phrase.

Keeps true:
* A 404 means that the key has no value, and the Worker receives null. So a request for a missing
  namespace gets 400.
* The reason phrase is ASCII: workerd drops other texts.
* I10. A write that may have been applied is 504.

The text is also in the body, for people who use curl.
"""

from __future__ import annotations

import re
from typing import Final

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.errors import RequestError
from kvp2p.gateway.responses import HEADS, version_lines, with_retry_after
from kvp2p.http.cloudflare_rules import cloudflare_text
from kvp2p.http.error_statuses import ERROR_STATUSES, unknown_outcome_text
from kvp2p.limits import EXPLANATION_CHARS_MAX

CACHE_HIT: Final = b"CF-Cache-Status: HIT\r\n"
CACHE_MISS: Final = b"CF-Cache-Status: MISS\r\n"
CACHE_STALE: Final = b"CF-Cache-Status: STALE\r\n"
_CONTROLS: Final = re.compile(rb"[\x00-\x1f\x7f]+")
_EXTRA: Final = {429: b"Retry-After: 1\r\n", 503: b"Retry-After: 1\r\n"}


def text_response(status: int, text: str, lines: bytes = b"") -> bytes:
    """Return a response with this text as its reason phrase and body."""
    phrase = _CONTROLS.sub(b" ", text[:EXPLANATION_CHARS_MAX].encode("ascii", "backslashreplace"))
    _, _, date = HEADS[status].partition(b"\r\n")
    return b"HTTP/1.1 %d %b\r\n%bContent-Type: text/plain\r\nContent-Length: %d\r\n%b%b\r\n%b" % (
        status,
        phrase,
        date,
        len(phrase),
        _EXTRA.get(status, b""),
        lines,
        phrase,
    )


def not_found_response(lines: bytes) -> bytes:
    """Return the response for a key without a value."""
    return text_response(404, "Not Found", lines)


def binding_error_response(error: RequestError) -> bytes:
    """Return the response to a request that failed."""
    status = ERROR_STATUSES[error.code].status
    response = text_response(400 if status == 404 else status, cloudflare_text(error))
    return with_retry_after(response, error)


def binding_outcome_response(outcome: Outcome) -> bytes:
    """Return the response to a write that has ended."""
    if outcome.ending is Ending.ACKED:
        return b"%bContent-Length: 0\r\n%b\r\n" % (
            HEADS[200],
            version_lines(outcome.version, visible=outcome.visible),
        )
    if outcome.ending is Ending.UNKNOWN:
        return text_response(504, unknown_outcome_text(outcome.message))
    status = ERROR_STATUSES.get(outcome.code)
    if status is None or status.applied != "no":
        return text_response(503, f"{outcome.code}: {outcome.message}")
    return binding_error_response(RequestError(outcome.code, outcome.message))
