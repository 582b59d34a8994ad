"""Requests that create a URL token, and requests that use one (`server/tokens/url_tokens.py`).

Decides: what a URL token may do: read and list the keys with its prefix, and watch them.
The functions raise RequestError and StoreError.
"""

from __future__ import annotations

import time
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    LEADER_SKEW_MS_MAX,
    URL_TOKEN_SECONDS_DEFAULT,
    URL_TOKEN_SECONDS_MAX,
    URL_TOKEN_SECONDS_MIN,
)
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.native.get import prefix_query
from kvp2p.server.gateway.request.exchange import Exchange, Route
from kvp2p.server.gateway.request.query import (
    flag_of,
    prefix_of,
)
from kvp2p.server.gateway.response.responses import NO_STORE, json_response
from kvp2p.server.http.json_text import ascii_json
from kvp2p.server.tokens.url_tokens import UrlTokenClaims

_PARAMETERS: Final = frozenset({b"url_token", b"prefix", b"expires_in"})
_ROUTES: Final = frozenset({Route.KEY, Route.KEYS, Route.NAMESPACE, Route.WATCH, Route.FLAG_EVENTS})


def create_url_token(view: CurrentView, exchange: Exchange) -> bytes:
    """Answer `POST /v1/{namespace}?url_token`."""
    parent = view.token(exchange.authorization)
    namespace, query = prefix_query(view, exchange, _PARAMETERS)
    flag_of(query, b"url_token")  # rejects an invalid value
    if exchange.body_bytes:  # it may have a prefix, or an atomic write
        raise RequestError(
            "bad_request", "this request takes no body; send prefix and expires_in in the query"
        )
    text = query.get(b"expires_in", b"%d" % URL_TOKEN_SECONDS_DEFAULT)
    seconds = int(text) if text.isdigit() and len(text) <= 9 else 0
    if not URL_TOKEN_SECONDS_MIN <= seconds <= URL_TOKEN_SECONDS_MAX:
        raise RequestError(
            "bad_expiry",
            f"expires_in must be from {URL_TOKEN_SECONDS_MIN} to {URL_TOKEN_SECONDS_MAX} seconds",
            URL_TOKEN_SECONDS_MAX,
        )
    # If this machine's clock is ahead, the token must not last longer at the other nodes.
    now_s = min(time.time(), view.replica.now() + LEADER_SKEW_MS_MAX / 1_000)
    expires_at = int(now_s) + seconds
    expires_at = min(expires_at, parent.expires_at or expires_at)
    made = UrlTokenClaims(bytes.fromhex(parent.token_id), namespace, expires_at, prefix_of(query))
    document = {"token": made.text(view.open(), parent), "expires_at": expires_at}
    return json_response(ascii_json(document), lines=NO_STORE)


def require_allowed_by_url_token(exchange: Exchange) -> None:
    """Raise RequestError if a route is not for URL tokens. Its handler checks the token itself."""
    if exchange.method not in {b"GET", b"HEAD"} or exchange.route not in _ROUTES:
        raise RequestError("forbidden", "a URL token may only get, list and watch keys")
