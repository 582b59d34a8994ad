"""Responses with the value of a row, for all protocols of the data port.

Decides: which values are streamed: those of more than one chunk.
Keeps true: [I9] a response that is not streamed holds one chunk at most. A damaged value is not
sent, and its key is logged.
"""

from __future__ import annotations

from binascii import hexlify
from typing import Final

import structlog

from kvp2p.core.data.entry import is_chunked, row_value_at
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.errors import RequestError, StoreCorrupt
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.response.responses import value_response
from kvp2p.server.http.value_stream import ValueStream, ValueStreams
from kvp2p.store.reads.large_values import chunk_list_of, read_chunk
from kvp2p.store.reads.replica import View

_LOG = structlog.get_logger("kvp2p.gateway")
_DAMAGED: Final = (
    "run `kvp2p scrub` to find all damaged rows; then restore a backup, or replace this node"
)


class ValueResponses:
    """Creates the responses, and opens the streams."""

    def __init__(self, view: CurrentView, streams: ValueStreams) -> None:
        self._current_view = view
        self._streams = streams

    def respond(
        self, view: View, at: RowKey, row: bytes, lines: bytes, *, wants_body: bool = True
    ) -> bytes | ValueStream:
        """Return a 200 with the value of a row.

        `at` is the namespace and key of the row. `lines` are further header lines, each with its
        CRLF. Raises RequestError.
        """
        try:
            return self._respond(view, at, row, lines, wants_body=wants_body)
        except StoreCorrupt as error:
            namespace, key = at
            _LOG.error(
                "value_damaged",
                namespace=namespace.hex(),
                key=key,
                error=str(error),
                advice=_DAMAGED,
            )
            raise RequestError(
                "unavailable", "this node's copy of the value is damaged; use another node"
            ) from error

    def _respond(
        self, view: View, at: RowKey, row: bytes, lines: bytes, *, wants_body: bool
    ) -> bytes | ValueStream:
        version = hexlify(row[12:32])
        if not is_chunked(row):
            value = memoryview(row)[row_value_at(row) :]
            return value_response(version, lines, value, len(value))
        chunks = chunk_list_of(row)
        if not wants_body or len(chunks.ids) == 1:
            content = read_chunk(view.transaction, chunks, 0) if wants_body else b""
            return value_response(version, lines, content, chunks.value_bytes)
        stream = self._streams.open(at, lambda: view.open_value(chunks))
        self._current_view.hand_over()
        stream.read_ahead()
        stream.body_bytes = chunks.value_bytes
        stream.head = value_response(version, lines, b"", chunks.value_bytes)
        return stream
