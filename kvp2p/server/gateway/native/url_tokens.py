"""Requests that create a URL token, and requests that use one (`server/tokens/url_tokens.py`).

Decides: what a URL token may do: read and list the keys with its prefix, and watch them.
The functions raise RequestError and StoreError.
"""

from __future__ import annotations

import copy
import time
from typing import Final

from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.limits import (
    URL_TOKEN_SECONDS_DEFAULT,
    URL_TOKEN_SECONDS_MAX,
    URL_TOKEN_SECONDS_MIN,
)
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import Route, Target, parse_query, prefix_of
from kvp2p.server.gateway.response.responses import json_response
from kvp2p.server.http.json_text import ascii_json
from kvp2p.server.http.path_decoding import percent_decode
from kvp2p.server.tokens.token_check import TokenChecker
from kvp2p.server.tokens.url_tokens import IN_URL, UrlTokenClaims, parse_url_token
from kvp2p.store.reads.replica import View

_PARAMETERS: Final = frozenset({b"url_token", b"prefix", b"expires_in"})
_TOKEN: Final = b"token="


def create_url_token(
    view: View, token_checker: TokenChecker, target: Target, fields: HeaderFields
) -> bytes:
    """Answer `POST /v1/{namespace}?url_token`."""
    parent = token_checker.token(view, fields.authorization)
    namespace = token_checker.namespace(view, parent, target.namespace, Permission.READ).namespace
    query = parse_query(target.query, _PARAMETERS)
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
    document = {"token": made.text(view, parent), "expires_at": expires_at}
    return json_response(ascii_json(document), lines=b"Cache-Control: no-store\r\n")


def move_token_to_headers(target: Target, fields: HeaderFields) -> tuple[Target, HeaderFields]:
    """Return a request without the query parameter `token`, and with it as its authorization."""
    parts = (target.query or b"").split(b"&")
    token = next((part for part in parts if part.startswith(_TOKEN)), None)
    if token is None:
        return target, fields
    parts.remove(token)
    fields = copy.copy(fields)  # later requests of the connection may share the original
    fields.authorization = IN_URL + token.removeprefix(_TOKEN)
    return target._replace(query=b"&".join(parts) or None), fields


def require_allowed_by_url_token(method: bytes, target: Target, authorization: bytes) -> None:
    """Raise RequestError if a request reads more than the keys with the prefix of its URL token.

    The handler of the request checks the signature, the expiry and the namespace.
    """
    prefix = parse_url_token(authorization.removeprefix(IN_URL)).prefix
    is_read = method in {b"GET", b"HEAD"}
    if is_read and target.route is Route.KEY:
        wanted = percent_decode(target.key, "bad_key", "key")
    elif is_read and target.route in {Route.NAMESPACE, Route.WATCH}:
        wanted = prefix_of(parse_query(target.query))
    else:
        raise RequestError("forbidden", "a URL token may only get, list and watch keys")
    if not wanted.startswith(prefix):
        shown = prefix.decode("utf-8", "replace")
        raise RequestError("forbidden", f"this URL token is only for the prefix {shown!r}")
