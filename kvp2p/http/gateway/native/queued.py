"""A write with `Prefer: respond-async` at an edge: its entry for the outbox, and its 202.

Keeps true: the entry has the id of the caller's token, and never its text. Only the edge checks
this token, so its disk need not have the secret [E6].
Source: RFC 7240 (2014), section 4.1.
"""

from collections.abc import Sequence
from typing import Final

from kvp2p.core.data.operations import Delete, Ending, IdempotencyKey, Outcome, Put
from kvp2p.core.data.outbox import OutboxEntry
from kvp2p.core.data.system_rows import Token
from kvp2p.core.errors import RequestError
from kvp2p.http.gateway.native.writes import as_atomic
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.http.gateway.response.responses import json_response
from kvp2p.schema.error_statuses import failure_of

_LINES: Final = b"Location: /outbox/%b\r\nPreference-Applied: respond-async\r\n"
_QUEUED: Final = b'{"id":"%b","edge":"%b"}'  # the name of an edge needs no escapes


def outbox_entry(
    exchange: Exchange, operations: Sequence[Put | Delete], token: Token
) -> OutboxEntry:
    """Return the entry for a request whose token was checked. Raises RequestError."""
    write = as_atomic(exchange, operations, "to be queued", "do not queue it")
    if exchange.fields.acknowledge():
        raise RequestError(
            "bad_request",
            "a queued write is answered before any voter has it; send KV-Acknowledge or "
            "Prefer: respond-async, not both",
        )
    text = exchange.fields.idempotency_key
    key = None if text is None else IdempotencyKey(text)
    return OutboxEntry(write, token.account, token.token_id, idempotency_key=key)


def end_queued(exchange: Exchange, edge: str, outcome: Outcome) -> None:
    """Set the response, when the node has stored or refused the entry."""
    if outcome.ending is Ending.ACKED:
        write = outcome.message.encode()
        exchange.end(json_response(_QUEUED % (write, edge.encode()), 202, _LINES % write))
        return
    error = failure_of(outcome)
    if outcome.ending is Ending.UNKNOWN:
        advice = (
            "The write may be queued. Look for it with `kvp2p outbox list`, and then at its key"
        )
        if exchange.fields.idempotency_key is not None:
            advice = "The write may be queued. Repeat it with the same KV-Idempotency-Key"
        error = RequestError(error.code, f"{outcome.message}. {advice}")
    exchange.end(error_response_for(exchange, error))
