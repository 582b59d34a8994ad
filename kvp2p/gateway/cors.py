"""CORS: which web pages may use the data port from a browser.

Decides: which origins are allowed: those in the setting `cors_origins`, and the node's console.
Keeps true: a page needs a token like any other client. Cookies are never used. Ports that need no
token allow no origin.
In and out: the headers of a request in, header lines for its response out.
Source: WHATWG, *Fetch Standard*, "CORS protocol".
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

from kvp2p.errors import RequestError
from kvp2p.gateway.header_fields import HeaderFields
from kvp2p.gateway.responses import no_content_response

_ALLOWED: Final = (
    b"Access-Control-Allow-Origin: %b\r\nVary: Origin\r\nAccess-Control-Expose-Headers: "
    b"ETag, KV-Version, KV-Metadata, KV-Expires-At, KV-Visible, Retry-After\r\n"
)
_PREFLIGHT: Final = (
    b"Access-Control-Allow-Methods: GET, HEAD, PUT, POST, DELETE\r\n"
    b"Access-Control-Allow-Headers: Authorization, Cache-Control, Content-Type, If-Match, "
    b"If-None-Match, Last-Event-ID, KV-Acknowledge, KV-Consistency, KV-Expires-At, KV-Expires-In, "
    b"KV-Metadata, KV-Min-Version, KV-Wait\r\nAccess-Control-Max-Age: 600\r\n"
)
_PORT: Final = re.compile(rb":\d+\Z")


class Cors:
    """The allowed origins. The console is at `api_url`, and at `api_port` of each of its hosts."""

    def __init__(self, origins: Iterable[str], api_url: str, api_port: int) -> None:
        self._origins = {origin.encode() for origin in (*origins, api_url)}
        self._api_ports = {api_port, urlsplit(api_url).port or api_port}

    def _allows(self, fields: HeaderFields) -> bool:
        origin = fields.values.get(b"origin")
        if origin in self._origins:
            return True
        host = _PORT.sub(b"", fields.values.get(b"host", b""))
        return any(
            origin == b"%b://%b:%d" % (scheme, host, port)
            for scheme in (b"http", b"https")
            for port in self._api_ports
        )

    def lines(self, fields: HeaderFields) -> bytes:
        """Return the header lines that let a page read the response to a request with an origin."""
        return _ALLOWED % fields.values[b"origin"] if self._allows(fields) else b"Vary: Origin\r\n"

    def preflight(self, fields: HeaderFields) -> bytes:
        """Answer the OPTIONS request with which a browser asks for permission."""
        if not self._allows(fields):
            origin = fields.values[b"origin"][:200].decode("ascii", "replace")
            raise RequestError(
                "forbidden",
                f"pages of {origin!r} may not use this node; add this origin to cors_origins "
                "under [http] in kvp2p.toml",
            )
        return no_content_response(_PREFLIGHT)
