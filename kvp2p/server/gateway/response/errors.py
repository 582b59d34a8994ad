"""Turns errors and the outcomes of writes into responses, in the protocol of the request.

Decides: whether the native API or the Workers binding protocol formats the response. The statuses
are in `server/http/error_statuses.py`.
"""

from __future__ import annotations

import structlog

from kvp2p.core.data.operations import Operation, Outcome
from kvp2p.core.errors import RequestError, StoreError
from kvp2p.server.gateway.native.writes import outcome_response
from kvp2p.server.gateway.request.exchange import Exchange
from kvp2p.server.gateway.response.responses import error_response, with_retry_after
from kvp2p.server.gateway.workers_binding.protocol import (
    binding_error_response,
    binding_outcome_response,
)

_LOG = structlog.get_logger("kvp2p.gateway")


def error_response_for(exchange: Exchange, error: RequestError | StoreError) -> bytes:
    """Return the response to a request that failed. Errors of the store are logged."""
    if not isinstance(error, RequestError):
        _LOG.warning("store_failed", error=str(error))
        error = RequestError(
            "unavailable", "this node cannot read its store; nothing was written; see its log"
        )
    if exchange.target.route.is_binding:
        return binding_error_response(error)
    return with_retry_after(error_response(error.code, error.message, error.limit), error)


def outcome_response_for(exchange: Exchange, operation: Operation, outcome: Outcome) -> bytes:
    """Return the response to a write that has ended. For a Put, `operation` may be `ANY_PUT`: the
    response does not depend on its key and value.
    """
    if exchange.target.route.is_binding:
        return binding_outcome_response(outcome)
    return outcome_response(operation, outcome)
