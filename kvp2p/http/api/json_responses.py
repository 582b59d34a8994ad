"""The JSON of the api process: bodies of requests, responses, and errors.

Decides: the JSON of an error. Codes and statuses are in `schema/error_statuses.py`, which the
gateways use, too.
Keeps true: if a bug ends a request after its write was sent, the response says that the outcome is
unknown [I10].
"""

import json
from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

from msgspec import UNSET, to_builtins
from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.errors import Applied, RequestError
from kvp2p.core.limits import API_BODY_BYTES_MAX
from kvp2p.http.api.request_arrival import may_be_old
from kvp2p.runtime.secret_hiding import hide_secrets
from kvp2p.schema.error_statuses import ERROR_STATUSES, RETRY_AFTER_SECONDS
from kvp2p.schema.routes.native_json import FailureJson, ProblemJson
from kvp2p.schema.validation.json_text import strict_json

_WRITE_SENT: Final = "kvp2p.write_sent"


def json_response(
    document: object, status: int = 200, headers: Mapping[str, str] | None = None
) -> Response:
    """Return a response with a JSON document."""
    body = json.dumps(
        document, separators=(",", ":"), ensure_ascii=False, default=to_builtins
    ).encode("utf-8", "backslashreplace")
    return Response(
        body,
        status,
        {"Cache-Control": "no-store", **(headers or {})},
        media_type="application/json",
    )


def error_response(
    code: str,
    message: str,
    limit: int | None = None,
    *,
    applied: Applied | None = None,
    retry_after_s: int = 0,
) -> Response:
    """Return the response for an error code.

    `applied` says whether the write was applied: `yes`, `no` or `unknown`. By default,
    ERROR_STATUSES decides this from the code. `retry_after_s` has the same meaning as in a
    RequestError.
    """
    meaning = ERROR_STATUSES[code]
    error = ProblemJson(
        code=code,
        message=hide_secrets(message),
        limit=UNSET if limit is None else limit,
        retryable=meaning.retryable,
        applied=applied or meaning.applied,
    )
    headers = {}
    if meaning.status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    if meaning.status in {429, 503}:
        headers["Retry-After"] = str(retry_after_s or RETRY_AFTER_SECONDS)
    return json_response(FailureJson(error), meaning.status, headers)


def begin_write(request: Request) -> None:
    """Record that a write of this request may be sent from now on.

    If an internal error ends the request later, the response says that the outcome is unknown.
    Raises RequestError `deadline_passed` if the client may have given up [I10].
    """
    if may_be_old(request):
        raise RequestError(
            "deadline_passed",
            "the api process was paused after the request arrived; nothing was written; retry",
        )
    request.scope[_WRITE_SENT] = True


def has_begun_write(request: Request) -> bool:
    """Return whether `begin_write` was called."""
    return request.scope.get(_WRITE_SENT, False) is True


def require_acked(outcome: Outcome) -> None:
    """Raise RequestError unless a write or an admin command was acknowledged."""
    if outcome.ending is Ending.UNKNOWN:
        raise RequestError("outcome_unknown", outcome.message)
    if outcome.ending is not Ending.ACKED:
        code = outcome.code if outcome.code in ERROR_STATUSES else "unavailable"
        raise RequestError(code, outcome.message or outcome.code)


async def read_object(request: Request) -> dict[str, object]:
    """Read the body of a request. Raises RequestError unless it is a JSON object."""
    return parse_object(await read_body(request))


async def read_body(request: Request, bytes_max: int = API_BODY_BYTES_MAX) -> bytes:
    """Read the body of a request. Raises RequestError if it is too long."""
    body = bytearray()
    async with aclosing(request.stream()) as stream:
        async for part in stream:
            if len(body) + len(part) > bytes_max:
                raise RequestError(
                    "value_too_large",
                    f"the body is too long; the limit is {bytes_max} bytes",
                    bytes_max,
                )
            body += part
    return bytes(body)


def parse_object(body: bytes) -> dict[str, object]:
    """Parse a JSON object. Raises RequestError for anything else."""
    try:
        document = strict_json(body)
    except ValueError:
        document = None
    if not isinstance(document, dict):
        raise RequestError("bad_request", "the body must be a JSON object")
    return document


def parse_name(value: object, chars_max: int) -> str:
    """Return the name of a token or an account. Raises RequestError if it is invalid."""
    if not isinstance(value, str) or not 1 <= len(value) <= chars_max or not value.isprintable():
        raise RequestError(
            "bad_request", f"name must be 1 to {chars_max} printable characters", chars_max
        )
    return value
