"""Answers a GET of a key that differs from an earlier one only in the key and in unknown headers.

Decides: which requests may skip the routing, the check of their token and the queue. Programs send
such requests in all three protocols, also with escapes in the key and with tracing headers.
Keeps true: the response has the same bytes as that of the general path, which uses the same
functions to check the head, to decode the key and to build the response. `scripts/fuzz repeated`
compares them. Anything unusual, and every error, is left to the general path. So is every request
for which the client's address matters: on the connection of a proxy, it changes with each request.
"""

from __future__ import annotations

from typing import Final

from kvp2p.core.data.row import is_object, is_value
from kvp2p.core.limits import HTTP_URL_BYTES_MAX
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.request.client_address import is_from_proxy
from kvp2p.http.gateway.request.exchange import BINDING, REFUSALS, Exchange
from kvp2p.http.gateway.request.parser import check_head, known_lines_of
from kvp2p.http.gateway.response.values import cached_head
from kvp2p.runtime.url_paths import decode_key

# The characters of a path segment (RFC 3986, section 3.3).
_SEGMENT: Final = (
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-._~!$&'()*+,;=:@%"
)
_VALUE: Final = bytes(range(0x20, 0x7F))  # the usual characters in the value of a header


def repeated_get_of(view: CurrentView, exchange: Exchange) -> RepeatedGet | None:
    """Return a `RepeatedGet` for this GET, or None if later GETs need the general path."""
    fields = exchange.fields
    line = exchange.head.partition(b"\n")[0]
    after_key = (b"?" + exchange.query if exchange.query else b"") + b" HTTP/1.1\r"
    if (
        exchange.method != b"GET"
        or exchange.observer is not None  # it is logged, or its token has limits or prefixes
        or not fields.is_usual
        or fields.has_body
        or len(exchange.head) > HTTP_URL_BYTES_MAX
        or not line.endswith(exchange.key + after_key)
    ):
        return None
    return RepeatedGet(view, exchange, line.removesuffix(exchange.key + after_key), after_key)


class RepeatedGet:
    """An answered GET, and the bytes of its request line around the key."""

    def __init__(
        self, view: CurrentView, exchange: Exchange, before_key: bytes, after_key: bytes
    ) -> None:
        assert exchange.read is not None, "it has read a key"
        self._namespace, self._format, self._generation = exchange.read
        self._view = view
        self._known_lines = exchange.fields.lines
        # The original holds its response, which may be large.
        self._exchange = Exchange(exchange.method, exchange.route, exchange.fields)
        self._needs_no_token = exchange.authorization is None
        self._before_key = before_key
        self._after_key = after_key
        self._key_at = slice(len(before_key), -len(after_key))
        self._headers = exchange.head.partition(b"\n")[2]
        # The headers before and after the value of an unknown header that has changed.
        self._before_value = self._after_value = b""
        # A slash in the key of a Worker may select another route.
        self._characters = _SEGMENT if exchange.route in BINDING else _SEGMENT + b"/"

    def answer(self, data: bytes) -> bytes | None:
        """Return the response if `data` is exactly one such request. Otherwise return None."""
        line, _, headers = data.partition(b"\n")
        key = line[self._key_at]
        value_format = self._format
        if (
            not line.startswith(self._before_key)
            or not line.endswith(self._after_key)
            or key.translate(None, self._characters)
            or len(data) > HTTP_URL_BYTES_MAX
        ):
            return None
        try:
            if headers != self._headers and not self._has_same_known_headers(data, headers):
                return None
            view = self._view.view or self._view.open()
            if self._view.token_checker.generation != self._generation or (
                value_format.is_outdated is not None and value_format.is_outdated()
            ):
                return None
            key = decode_key(key)
            row = view.visible_row(self._namespace, key)
            if row is not None and not is_value(row):
                return self._hit(key, row) if is_object(row) else None
        except REFUSALS:
            return None
        if row is None:
            return value_format.missing(self._exchange)
        return value_format.response(row)

    def _hit(self, key: bytes, row: bytes) -> bytes | None:
        """Return the response if the cache has the value, and it needs no stream."""
        value = self._view.cache.small_hit((self._namespace, key), row)
        return value and cached_head(self._format, row, is_hit=True) + value

    def _has_same_known_headers(self, data: bytes, headers: bytes) -> bool:
        """Return whether `data` is one valid head, with these `headers`. Raises RequestError."""
        before, after = self._before_value, self._after_value
        value = headers[len(before) : -len(after)]
        if value and headers == before + value + after and not value.translate(None, _VALUE):
            return True  # most clients change only one header, and always the same
        if self._needs_no_token and is_from_proxy(data):
            return False
        lines = check_head(data)
        if data.find(b"\r\n\r\n") + 4 != len(data) or known_lines_of(lines) != self._known_lines:
            return False
        if not before:
            first = self._headers.split(b"\n")
            at = next((at for at, line in enumerate(lines[1:-2], 1) if line not in first), 0)
            name, _, _ = lines[at].partition(b":")
            if at:  # it is not a known header, because those have not changed
                self._before_value = b"\n".join([*lines[1:at], name + b":"])
                self._after_value = b"\n".join([b"\r", *lines[at + 1 :]])
        return True
