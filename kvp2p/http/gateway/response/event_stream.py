"""The response of a watch around its events: its head, its last event, and its refusals.

Decides: which refusals are sent as an event.
Keeps true:
* Each block of the stream has a name and JSON. Some clients report every block as an event, also a
  comment or a lone `retry`.
* An EventSource gets no error status for a temporary problem, because it would never connect again.
Source: WHATWG, *HTML Standard*, section 9.2, "Server-sent events".
"""

import json
import re
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.http.gateway.request.exchange import EVENT_STREAMS, Exchange
from kvp2p.http.gateway.response.responses import HEADS
from kvp2p.schema.error_statuses import ERROR_STATUSES, RETRY_AFTER_SECONDS
from kvp2p.schema.validation.json_text import ascii_json

CHUNKED: Final = b"Transfer-Encoding: chunked\r\n"
LAST_CHUNK: Final = b"0\r\n\r\n"
# X-Accel-Buffering makes nginx pass on each event at once.
_HEAD: Final = (
    b"%bContent-Type: text/event-stream; charset=utf-8\r\nCache-Control: no-store\r\n"
    b"X-Accel-Buffering: no\r\n%b\r\n"
)
# Accept is not among the known headers: each GET has it, but only these refusals need it.
_ACCEPTS_EVENTS: Final = re.compile(rb"\r\naccept:[^\r]*text/event-stream", re.IGNORECASE)
_RETRY_AFTER: Final = re.compile(rb"\r\nRetry-After: (\d+)")


def stream_head(framing: bytes) -> bytes:
    """Return the head of a stream. Without a line `framing`, it ends with its connection."""
    return _HEAD % (HEADS[200], framing)


def retry_line(seconds: int = RETRY_AFTER_SECONDS) -> bytes:
    """Return the line of an event that sets the pause before an EventSource connects again."""
    return b"retry: %d\n" % (seconds * 1_000)


def end_event(error: RequestError) -> bytes:
    """Return the event that says why a watch ends."""
    is_retryable = ERROR_STATUSES[error.code].retryable
    data = {"code": error.code, "message": error.message, "retryable": is_retryable}
    return b"event: end\ndata: %b\n\n" % ascii_json(data)


def for_event_source(exchange: Exchange, response: bytes) -> bytes:
    """Return the response. If an EventSource must retry, return a stream with only `end`."""
    if exchange.route not in EVENT_STREAMS or exchange.method != b"GET":
        return response
    head, _, body = response.partition(b"\r\n\r\n")
    pause = _RETRY_AFTER.search(head)
    if pause is None or not _ACCEPTS_EVENTS.search(exchange.head):
        return response
    error = json.loads(body)["error"]
    event = retry_line(int(pause[1])) + end_event(RequestError(error["code"], error["message"]))
    return stream_head(b"Content-Length: %d\r\n" % len(event)) + event
