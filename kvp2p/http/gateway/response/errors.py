"""Turns errors and the outcomes of writes into responses, in the protocol of the request.

Keeps true:
* A write that may have been applied gets 504, and no other request does. So a client can tell an
  unknown outcome from a refusal [I10].
* For a Worker, a 404 or a 410 means that the key has no value: it receives null. So a missing
  namespace and a lost version are 400. Error texts are in the reason phrase, in ASCII: workerd
  drops other texts. `KV-Applied` shows that an error is from a node, and not from a proxy.
The statuses are in `schema/error_statuses.py`.
"""

from typing import Final
from urllib.parse import unquote

import structlog

from kvp2p.core.data.operations import CreateNamespace, Ending, Operation, Outcome
from kvp2p.core.errors import RequestError, StoreCorrupt, StoreError
from kvp2p.http.cloudflare.errors import CloudflareError, failure_body, translate_error
from kvp2p.http.cloudflare.parameters import cloudflare_text
from kvp2p.http.gateway.flags.evaluation import failure
from kvp2p.http.gateway.request.exchange import BINDING, EVALUATIONS, REST, Exchange, Route
from kvp2p.http.gateway.response.responses import (
    HEADS,
    NO_STORE,
    error_response,
    json_response,
    rest_response,
    stored_response,
    text_response,
    version_lines,
    with_retry_after,
)
from kvp2p.runtime.secret_hiding import hide_secrets
from kvp2p.schema.error_statuses import ERROR_STATUSES, failure_of
from kvp2p.schema.validation.json_text import ascii_json

_LOG = structlog.get_logger("kvp2p.gateway")
DAMAGED: Final = RequestError(
    "unavailable",
    "data that this request needs is damaged on this node, and is not repaired yet; nothing was "
    "written. Try again, or use another node",
)
# The names with which the error texts of the REST API begin.
_REST_NAMES: Final = {
    (Route.REST_VALUE, b"GET"): "get",
    (Route.REST_VALUE, b"PUT"): "put",
    (Route.REST_VALUE, b"DELETE"): "remove key",
    (Route.REST_METADATA, b"GET"): "metadata",
    (Route.REST_KEYS, b"GET"): "list keys",
}


def error_response_for(
    exchange: Exchange, error: RequestError | CloudflareError | StoreError
) -> bytes:
    """Return the response to a request that failed. Errors of the store are logged."""
    if isinstance(error, StoreCorrupt):  # the node logs it, once
        error = DAMAGED
    elif isinstance(error, StoreError):
        _LOG.warning("store_failed", error=str(error))
        error = RequestError(
            "unavailable", "this node cannot read its store; nothing was written; see its log"
        )
    if isinstance(error, RequestError) and exchange.route in REST:
        name = _REST_NAMES.get((exchange.route, exchange.method), "")
        error = translate_error(error, name, exchange.address)
    if isinstance(error, CloudflareError):
        lines = NO_STORE + (b"" if error.is_repeatable else b"x-should-retry: false\r\n")
        response = json_response(failure_body(error), error.status, lines)
    elif exchange.route in BINDING or (exchange.route is Route.PROXY and exchange.error):
        status = ERROR_STATUSES[error.code].status
        response = text_response(
            400 if status in {404, 410} else status,
            hide_secrets(cloudflare_text(error)),
            b"KV-Applied: %b\r\n" % (b"unknown" if status == 504 else b"no"),
        )
    elif exchange.route in EVALUATIONS:
        code = "INVALID_CONTEXT" if error.code == "bad_context" else "GENERAL"
        body = failure(hide_secrets(unquote(exchange.key)), code, hide_secrets(error.message))
        response = json_response(body, ERROR_STATUSES[error.code].status)
    else:
        response = error_response(error.code, hide_secrets(error.message), error.limit)
    return with_retry_after(response, error.retry_after_s)


def outcome_response_for(
    exchange: Exchange, outcome: Outcome, operation: Operation | None = None
) -> bytes:
    """Return the response to a write that has ended. Only a new namespace needs `operation`."""
    route = exchange.route
    version = outcome.version
    if outcome.ending is not Ending.ACKED:
        error = failure_of(outcome)
        if error.code == "precondition_failed":
            return error_response(error.code, error.message, lines=version_lines(version))
        return error_response_for(exchange, error)
    if route in REST:
        return rest_response(b"{}", version_lines(version, visible=outcome.visible))
    if operation is None and exchange.method != b"DELETE" and route not in BINDING:
        assert version is not None, "a put has a version"
        if outcome.sums:
            values = dict(zip(map(bytes.decode, exchange.counters), outcome.sums, strict=False))
            body = ascii_json({"version": version.hex(), "values": values})
            lines = version_lines(version, visible=outcome.visible) + exchange.name_line
            return json_response(body, lines=lines)
        return stored_response(version, exchange.name_line, visible=outcome.visible)
    lines = version_lines(version, visible=outcome.visible) + exchange.name_line
    if route in BINDING:
        return b"%bContent-Length: 0\r\n%b\r\n" % (HEADS[200], lines)
    if not isinstance(operation, CreateNamespace):
        return b"%b%b\r\n" % (HEADS[204], lines)  # RFC 9110 forbids a Content-Length here
    namespace = operation.namespace if outcome.namespace is None else outcome.namespace
    body = ascii_json({"id": namespace.hex(), "title": operation.title})
    return json_response(body, 201 if outcome.created else 200, lines)
