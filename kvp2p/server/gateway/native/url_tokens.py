"""Requests that create a URL token, and requests that use one (`server/tokens/url_tokens.py`).

Decides: what a URL token may do: read and list the keys with its prefix, and watch them.
The functions raise RequestError and StoreError.
"""

from __future__ import annotations

import time
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    URL_TOKEN_SECONDS_DEFAULT,
    URL_TOKEN_SECONDS_MAX,
    URL_TOKEN_SECONDS_MIN,
)
from kvp2p.server.gateway.current_view import READ, CurrentView
from kvp2p.server.gateway.request.exchange import Exchange, Route
from kvp2p.server.gateway.request.query import (
    parse_query,
    prefix_of,
)
from kvp2p.server.gateway.response.responses import NO_STORE, json_response
from kvp2p.server.http.json_text import ascii_json
from kvp2p.server.http.path_decoding import percent_decode
from kvp2p.server.tokens.url_tokens import IN_URL, UrlTokenClaims, parse_url_token

_PARAMETERS: Final = frozenset({b"url_token", b"prefix", b"expires_in"})


def create_url_token(view: CurrentView, exchange: Exchange) -> bytes:
    """Answer `POST /v1/{namespace}?url_token`."""
    parent = view.token(exchange.authorization)
    namespace = view.authorize(exchange.authorization, exchange.namespace, READ)
    query = parse_query(exchange.query, _PARAMETERS)
    text = query.get(b"expires_in", b"%d" % URL_TOKEN_SECONDS_DEFAULT)
    seconds = int(text) if text.isdigit() and len(text) <= 9 else 0
    if not URL_TOKEN_SECONDS_MIN <= seconds <= URL_TOKEN_SECONDS_MAX:
        raise RequestError(
            "bad_expiry",
            f"expires_in must be from {URL_TOKEN_SECONDS_MIN} to {URL_TOKEN_SECONDS_MAX} seconds",
            URL_TOKEN_SECONDS_MAX,
        )
    expires_at = int(time.time()) + seconds
    expires_at = min(expires_at, parent.expires_at or expires_at)
    made = UrlTokenClaims(bytes.fromhex(parent.token_id), namespace, expires_at, prefix_of(query))
    document = {"token": made.text(view.open(), parent), "expires_at": expires_at}
    return json_response(ascii_json(document), lines=NO_STORE)


def require_allowed_by_url_token(exchange: Exchange, authorization: bytes) -> None:
    """Raise RequestError if a request reads more than the keys with the prefix of its URL token.

    The handler of the request checks the signature, the expiry and the namespace.
    """
    prefix = parse_url_token(authorization.removeprefix(IN_URL)).prefix
    is_read = exchange.method in {b"GET", b"HEAD"}
    if is_read and exchange.route is Route.KEY:
        wanted = percent_decode(exchange.key, "bad_key", "key")
    elif is_read and exchange.route in {Route.NAMESPACE, Route.WATCH}:
        wanted = prefix_of(parse_query(exchange.query))
    else:
        raise RequestError("forbidden", "a URL token may only get, list and watch keys")
    if not wanted.startswith(prefix):
        shown = prefix.decode("utf-8", "replace")
        raise RequestError("forbidden", f"this URL token is only for the prefix {shown!r}")
