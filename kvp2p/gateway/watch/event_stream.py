"""The events of a watch as bytes.

Keeps true: the data of an event is one line of JSON, whatever its key and value contain. Of a group
of events, only the last has an id. So after a break, the client gets the whole group again.
Source: WHATWG, *HTML Standard*, section 9.2, "Server-sent events".
"""

from __future__ import annotations

import base64
import json
from binascii import hexlify
from collections.abc import Sequence
from typing import Final

from kvp2p.gateway.responses import HEADS
from kvp2p.gateway.row_json import row_members
from kvp2p.store.change_reader import Event, EventKind

# `retry` makes browsers reconnect after one second. X-Accel-Buffering makes nginx pass on each
# event at once.
_HEAD: Final = (
    b"%bContent-Type: text/event-stream; charset=utf-8\r\nCache-Control: no-store\r\n"
    b"X-Accel-Buffering: no\r\n\r\nretry: 1000\n\n"
)
_DATA_WITHOUT_KEY: Final = {
    EventKind.READY: b"{}",
    EventKind.RESET: (
        b'{"message":"this node cannot continue from the position; forget all keys, '
        b'their current state follows"}'
    ),
}


def stream_head() -> bytes:
    """Return the start of the response. Its body ends when the connection closes."""
    return _HEAD % HEADS[200]


def encode_group(events: Sequence[Event], position: str, *, has_values: bool) -> bytes:
    """Return one event, or those of an atomic write."""
    *first, last = events
    parts = [
        b"event: %b\ndata: %b\n\n" % (one.kind.encode(), _data(one, has_values, b',"more":true'))
        for one in first
    ]
    return b"".join([*parts, _with_id(last.kind, _data(last, has_values, b""), position)])


def encode_heartbeat(lag_seconds: int, position: str) -> bytes:
    """Return a heartbeat."""
    return _with_id("heartbeat", b'{"lag_seconds":%d}' % lag_seconds, position)


def encode_end(code: str, message: str, *, is_retryable: bool) -> bytes:
    """Return the last event of a watch."""
    data = {"code": code, "message": message, "retryable": is_retryable}
    return b"event: end\ndata: %b\n\n" % json.dumps(data, separators=(",", ":")).encode("ascii")


def _with_id(name: str, data: bytes, position: str) -> bytes:
    return b"event: %b\ndata: %b\nid: %b\n\n" % (name.encode(), data, position.encode())


def _data(event: Event, has_values: bool, more: bytes) -> bytes:
    if not event.key:
        return _DATA_WITHOUT_KEY[event.kind]
    members = row_members(event.row) if event.row else b""
    if has_values and (value := event.small_value) is not None:
        members += _value_members(value)
    key = json.dumps(event.key.decode("utf-8", "replace")).encode("ascii")
    return b'{"key":%b,"version":"%b"%b%b}' % (key, hexlify(event.version), members, more)


def _value_members(value: bytes) -> bytes:
    try:
        return b',"value":%b' % json.dumps(value.decode("utf-8")).encode("ascii")
    except UnicodeDecodeError:
        return b',"value":"%b","base64":true' % base64.b64encode(value)
