"""Responses that are read from the store while they are sent: large values, and bulk gets.

Keeps true:
* The whole response comes from one transaction [I3]. If the response cannot be completed, the
  connection is closed, so that the client notices that a part is missing.
* Each response holds one chunk in memory, and keeps its transaction open for a limited time [I9].
* The stream is always closed.
"""

from collections.abc import Mapping

import structlog
import trio
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from kvp2p.core.errors import StoreError
from kvp2p.core.limits import HTTP_STREAM_SECONDS_MAX
from kvp2p.runtime.cache.value_stream import ValueStream

# How many large responses to bulk gets may be sent at the same time. A guess: few are
# needed, because Workers use their own protocol and not this API.
STREAMS_MAX = 16

_LOG = structlog.get_logger("kvp2p.api")


class StreamedResponse(Response):
    """A response whose body is `before`, then the whole stream, then `after`."""

    def __init__(
        self,
        stream: ValueStream,
        headers: Mapping[str, str],
        before: bytes = b"",
        after: bytes = b"",
    ) -> None:
        super().__init__(headers=headers)
        if "Content-Length" not in headers:
            del self.headers["content-length"]
        self._stream = stream
        self._before = before
        self._after = after

    async def __call__(self, scope: Scope, _receive: Receive, send: Send) -> None:
        """Send the response. If it cannot be completed, hypercorn closes the connection."""
        try:
            with trio.move_on_after(HTTP_STREAM_SECONDS_MAX):
                await send(
                    {
                        "type": "http.response.start",
                        "status": self.status_code,
                        "headers": self.raw_headers,
                    }
                )
                part = self._before or self._stream.next_chunk()
                while part:
                    await send({"type": "http.response.body", "body": part, "more_body": True})
                    part = self._stream.next_chunk()
                await send({"type": "http.response.body", "body": self._after})
        except StoreError as error:
            _LOG.error("value_damaged", path=scope["path"], error=str(error))
        finally:
            self._stream.close()
