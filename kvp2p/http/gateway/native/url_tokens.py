"""Requests that create a URL token, and requests that use one (`runtime/tokens/url_tokens.py`).

Decides: what a URL token may do: get its key, or get, list and watch the keys with its prefix.
The functions raise RequestError and StoreError.
"""

import time
from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    LEADER_SKEW_MS_MAX,
    URL_TOKEN_BODY_BYTES_MAX,
    URL_TOKEN_SECONDS_DEFAULT,
    URL_TOKEN_SECONDS_MAX,
    URL_TOKEN_SECONDS_MIN,
)
from kvp2p.http.gateway.current_view import READ, CurrentView
from kvp2p.http.gateway.request.exchange import Exchange, Route
from kvp2p.http.gateway.request.query import flag_of, parse_query, prefix_of
from kvp2p.http.gateway.response.responses import NO_STORE, json_response
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.runtime.tokens.url_tokens import UrlTokenClaims, parse_url_token
from kvp2p.runtime.url_paths import decode_key
from kvp2p.schema.validation.json_text import ascii_json
from kvp2p.schema.validation.key_validation import require_key

_PARAMETERS: Final = frozenset({b"url_token", b"prefix", b"key", b"expires_in"})
_NO_BODY: Final = (b"", b"[]", b"null")
_ROUTES: Final = frozenset({Route.KEY, Route.KEYS, Route.NAMESPACE, Route.WATCH, Route.FLAG_EVENTS})


def create_url_token(view: CurrentView, exchange: Exchange) -> bytes:
    """Answer `POST /v1/{namespace}?url_token`."""
    parent = view.token(exchange.authorization)
    namespace = view.authorize(exchange.authorization, exchange.namespace, READ, KEYS_LATER)
    query = parse_query(exchange.query, _PARAMETERS)
    is_key = b"key" in query
    if is_key and b"prefix" in query:
        raise RequestError("bad_query", "a URL token has a key or a prefix; send only one of them")
    opened = require_key(query[b"key"]) if is_key else prefix_of(query)
    view.require_keys(exchange.authorization, READ, namespace, [opened])
    if query.get(b"prefix") == b"":  # probably a variable that is not set
        raise RequestError("bad_query", "the prefix is empty; to open all keys, leave it out")
    flag_of(query, b"url_token")  # rejects an invalid value
    # Generated clients must send a list. Any other body may have a prefix, or an atomic write.
    if exchange.body_bytes > URL_TOKEN_BODY_BYTES_MAX or exchange.value().strip() not in _NO_BODY:
        raise RequestError(
            "bad_request", "this request takes no body; send its parameters in the query"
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
    made = UrlTokenClaims(bytes.fromhex(parent.token_id), namespace, expires_at, is_key, opened)
    made = made.made_at(view.open().transaction, view.replica.now())
    document = {"token": made.text(view.open(), parent), "expires_at": expires_at}
    return json_response(ascii_json(document), lines=NO_STORE)


def require_allowed_by_url_token(exchange: Exchange, text: bytes) -> None:
    """Raise RequestError if a route is not for a URL token. Its handler checks the signature."""
    if exchange.method not in {b"GET", b"HEAD"} or exchange.route not in _ROUTES:
        raise RequestError("forbidden", "a URL token may only get, list and watch keys")
    claims = parse_url_token(text)
    if not (isinstance(claims, UrlTokenClaims) and claims.is_key):
        return
    if exchange.route is not Route.KEY or decode_key(exchange.key) != claims.prefix:
        raise RequestError("forbidden", "this URL token may only get the key for which it was made")
