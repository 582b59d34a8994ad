"""Responses with the JSON envelope of Cloudflare's REST API."""

import json
from collections.abc import Mapping

from starlette.requests import Request
from starlette.responses import Response

from kvp2p.core.data.operations import Outcome
from kvp2p.http.api.json_responses import has_begun_write, json_response
from kvp2p.http.cloudflare.errors import GENERIC, CloudflareError, failure_body, translate_error
from kvp2p.schema.error_statuses import RETRY_AFTER_SECONDS, failure_of


def result_response(result: object, result_info: Mapping[str, object] | None = None) -> Response:
    """Return a response with a result. The status is 200, even if the request created something."""
    envelope = {"success": True, "errors": [], "messages": [], "result": result}
    if result_info is not None:
        envelope["result_info"] = result_info
    return json_response(envelope)


def envelope_around(member: str) -> tuple[bytes, bytes]:
    """Return the start and the end of a response with the result `{member: value}`.

    The caller sends the value between them.
    """
    name = json.dumps(member).encode("ascii")
    return b'{"success":true,"errors":[],"messages":[],"result":{%b:' % name, b"}}"


def failure_response(*errors: CloudflareError, result: object = None) -> Response:
    """Return a response with errors. Its status is the status of the first error."""
    first = errors[0]
    headers = {"Cache-Control": "no-store"}
    if first.status in {429, 503}:
        headers["Retry-After"] = str(first.retry_after_s or RETRY_AFTER_SECONDS)
    if not first.is_repeatable:
        headers["x-should-retry"] = "false"
    return Response(
        failure_body(*errors, result=result), first.status, headers, media_type="application/json"
    )


def internal_error_response(request: Request) -> Response:
    """Return the response to a request that failed because of a bug. It says whether a write may
    have been applied [I10].
    """
    outcome = (
        "it is unknown whether the write was applied"
        if has_begun_write(request)
        else "nothing was written"
    )
    text = f"this is a bug in kvp2p; {outcome}; the log of the api process has the details"
    return failure_response(CloudflareError(500, GENERIC, text))


def translate_outcome(outcome: Outcome, operation: str) -> CloudflareError:
    """Return the CloudflareError for a write that was refused or has an unknown outcome."""
    return translate_error(failure_of(outcome), operation)
