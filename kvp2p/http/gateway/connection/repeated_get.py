"""Answers a GET of a key that repeats an earlier one of this gateway, on any connection.

Decides: which requests may skip the routing and the queue. They may differ from the earlier one in
the key, in unknown headers, in one ETag of If-None-Match, and in KV-Min-Version.
Keeps true:
* The response has the same bytes as that of the general path, and counts for the same limits. Both
  use the same functions for this. `scripts/fuzz repeated` and `test_repeated_gets.py` compare them.
* Anything unusual, and every error, is left to the general path. Nothing was counted by then.
* Only what follows from the port, the bytes of a request and the system rows is kept. The client's
  address, the prefixes and the rates are checked for each request.
* The number of kept GETs is limited [I9], and each one was permitted. When they are dropped, a
  client pays with one request on the general path.
In and out: `remember` gets the GETs that the general path has answered. `answer` gets the bytes
that an idle connection has received.
"""

import re
from binascii import hexlify, unhexlify
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from time import monotonic
from typing import Final

from kvp2p.core.data.row import ROW_VERSION, is_object, is_value
from kvp2p.core.data.system_rows import Token
from kvp2p.core.ids import NamespaceId, Version
from kvp2p.core.limits import HTTP_HEADERS_MAX, HTTP_SLOW_REQUEST_SECONDS, HTTP_URL_BYTES_MAX
from kvp2p.http.gateway.connection.slow_requests import SlowRequests
from kvp2p.http.gateway.current_view import CurrentView
from kvp2p.http.gateway.request.client_address import Sender, is_from_proxy
from kvp2p.http.gateway.request.exchange import REFUSALS, Exchange, ValueFormat
from kvp2p.http.gateway.request.headers import KNOWN_NAME, HeaderFields
from kvp2p.http.gateway.request.routes import Resolver
from kvp2p.http.gateway.response.downloads import Download, Downloads, StoredDownload
from kvp2p.http.gateway.response.values import cached_head, not_modified
from kvp2p.runtime.audit.audit_log import GET_KEY
from kvp2p.runtime.tokens.request_policy import RequestPolicy
from kvp2p.runtime.tokens.token_limits import allows_address
from kvp2p.runtime.url_paths import decode_key
from kvp2p.store.reads.cached_values import needs_cache
from kvp2p.store.reads.large_values import chunk_list_of

# What a gateway keeps of GETs that may be repeated: enough for about 6 000 usual ones. Guess.
HTTP_REPEATED_GETS_BYTES_MAX: Final = 8 * 1024 * 1024
# A request line with the path before the key, the key, and the query. This only finds the parts:
# `routes.py` has decided what they mean.
_GET: Final = re.compile(
    rb"GET (/v1/[^/]++/|/client/v4/accounts/[^/]++/(?:storage/kv|workers)/namespaces/[^/]++/values/"
    rb"|/)([-A-Za-z0-9._~!$&'()*+,;=:@%/]++)([^ ]*+) HTTP/1\.1\r"
)
_END: Final = b"\n\r\n"  # of a head. So each header line begins with an LF, and ends with a CR
_SLASH: Final = ord("/")
_UNKNOWN: Final = re.compile(rb"(?!%b:)[-A-Za-z0-9_]++:[ -~]*+\r" % KNOWN_NAME)  # a valid line
# A valid header line that may change, with its ETag or its version.
_CHANGING: Final = re.compile(
    rb'\n(?:%b|(?i:if-none-match): (?:W/)?"([!#-~]++)"\r|(?i:kv-min-version): ([0-9a-f]{40})\r)'
    rb"(?![^\n])" % _UNKNOWN.pattern
)
_OVERHEAD_BYTES: Final = 1_024  # for the objects of a kept GET, besides the bytes of its head


@dataclass(frozen=True, slots=True)
class _KeptGet:
    """The namespace, token and response format of an earlier GET, for the GETs that repeat it.

    `token` is None if the port needs no token.
    """

    namespace: NamespaceId
    value_format: ValueFormat
    exchange: Exchange  # it has no key, no sender and no response
    token: Token | None
    is_restricted: bool
    size_bytes: int


class RepeatedGets:
    """The GETs that one gateway has answered since the last change of a token or a namespace."""

    def __init__(
        self, view: CurrentView, downloads: Downloads, policy: RequestPolicy, slow: SlowRequests
    ) -> None:
        self._view = view
        self._downloads = downloads
        self._checker = view.token_checker
        self._rules = policy.rules
        self._slow = slow
        self._are_logged = policy.log.may_log(GET_KEY)
        # By the kind of port, the path before the key, the query, and the headers that stay.
        self._kept: dict[tuple[Resolver, bytes, bytes, bytes], _KeptGet] = {}
        self._kept_bytes = 0
        self._generation = self._checker.generation  # the one for which `_kept` is valid

    def remember(self, resolve: Resolver, exchange: Exchange) -> None:
        """Keep what was derived from a request that has read a key, if later ones may repeat it."""
        assert exchange.read is not None, "it has read a key"
        namespace, value_format, generation = exchange.read
        if (
            self._are_logged
            or generation != self._checker.generation
            or exchange.has_url_token
            or len(exchange.head) > HTTP_URL_BYTES_MAX
            or (found := _GET.match(exchange.head)) is None
            or found[2] != exchange.key
            or b"?" in found[1]
        ):
            return
        before_key, _, query = found.groups()
        staying, _, _ = _split_headers(exchange.head[found.end() : -3])
        fields = HeaderFields(staying.split(b"\n"))
        if not fields.is_usual or fields.has_body:
            return
        authorization = exchange.authorization
        token = None if authorization is None else self._checker.checked_token(authorization)
        like = Exchange(exchange.method, exchange.route, fields)
        like.authorization = authorization
        if generation != self._generation or self._kept_bytes >= HTTP_REPEATED_GETS_BYTES_MAX:
            self._drop_outdated()
        name = resolve, before_key, query, staying
        # `fields` has two more copies of the headers.
        size_bytes = _OVERHEAD_BYTES + len(before_key + query) + 3 * len(staying)
        if name not in self._kept:
            self._kept_bytes += size_bytes
        is_restricted = token is not None and token.is_restricted
        self._kept[name] = _KeptGet(namespace, value_format, like, token, is_restricted, size_bytes)

    def _drop_outdated(self) -> None:
        """Drop the GETs of expired tokens. After any other change, or without room, drop all."""
        checker = self._checker
        is_full = self._kept_bytes >= HTTP_REPEATED_GETS_BYTES_MAX
        if is_full or self._generation < checker.cleared_generation:
            self._kept.clear()
        for name, get in list(self._kept.items()):
            if get.token is not None and checker.has_expired(get.token):
                del self._kept[name]
        self._kept_bytes = sum(get.size_bytes for get in self._kept.values())
        self._generation = checker.generation

    def answer(self, resolve: Resolver, sender: Sender, data: bytes) -> bytes | Download | None:
        """Return the response if `data` is exactly one repeated GET. Otherwise return None."""
        found = _GET.match(data)
        if found is None or len(data) > HTTP_URL_BYTES_MAX or data[-3:] != _END:
            return None
        before_key, key, query = found.groups()
        headers = data[found.end() : -3]
        # Often only the last line changes. Then `_split_headers` has the others in its cache.
        front, _, last = headers.rpartition(b"\n")
        staying, tags, min_version = _split_headers(front if _UNKNOWN.fullmatch(last) else headers)
        get = self._kept.get((resolve, before_key, query, staying))
        # A slash in the key of a Worker may select another route.
        if get is None or (before_key == b"/" and _SLASH in key):
            return None
        value_format = get.value_format
        token = get.token
        try:
            view = self._view.view or self._view.open()
            if (
                self._checker.generation != self._generation
                or (value_format.is_outdated is not None and value_format.is_outdated())
                or (self._slow.queues and self._slow.queue_of(get.exchange) is not None)
                or (min_version is not None and not self._view.has_version(min_version))
            ):
                return None
            key = decode_key(key)
            if token is None:
                if is_from_proxy(data):
                    return None
            elif token.prefixes and not token.allows_key(key):
                return None
            row = view.visible_row(get.namespace, key)
            if row is None:
                response = value_format.missing(get.exchange)
            elif tags and hexlify(row[ROW_VERSION]) in tags:
                response = not_modified(value_format, row)
            elif is_value(row):
                response = value_format.response(row)
            elif is_object(row):
                return self._from_cache(get, key, row)
            else:
                return self._download(get, sender, data, key, row)
        except REFUSALS:
            return None
        if get.is_restricted and not self._admit(get, sender, data, len(response)):
            return None
        return response

    def _download(
        self, get: _KeptGet, sender: Sender, data: bytes, key: bytes, row: bytes
    ) -> Download | None:
        """Return the response for a value in chunks, if the store has them."""
        view = self._view.open()
        if view.is_edge and needs_cache(view.transaction, row):
            return None
        chunks = chunk_list_of(row)
        head = get.value_format.response(row, chunks.value_bytes)
        at = get.namespace, key
        download = StoredDownload(self._downloads, get.exchange.authorization, at, chunks)
        download.head = head
        response_bytes = len(head) + chunks.value_bytes
        if get.is_restricted and not self._admit(get, sender, data, response_bytes):
            download.close()
            return None
        return download

    def _from_cache(self, get: _KeptGet, key: bytes, row: bytes) -> bytes | None:
        """Return the response if the cache has the value, and it is one chunk."""
        if get.is_restricted:  # a refused request must not count as a hit
            return None
        value = self._view.cache.small_hit((get.namespace, key), row)
        return value and cached_head(get.value_format, row, is_hit=True) + value

    def _admit(self, get: _KeptGet, sender: Sender, data: bytes, response_bytes: int) -> bool:
        """Count a request for the limits of its token. Return False if they refuse it."""
        token = get.token
        assert token is not None, "only a token has limits"
        if token.addresses:
            slow_at = monotonic() + HTTP_SLOW_REQUEST_SECONDS
            is_allowed = allows_address(token, sender.client_of(data))
            if monotonic() > slow_at:  # a new address is compared with up to a hundred ranges
                self._slow.open_queue(get.exchange)
            if not is_allowed:
                return False
        return self._rules.spend(token, len(data) + response_bytes) is None


@lru_cache(256)  # guess. Many clients send the same headers with each request
def _split_headers(headers: bytes) -> tuple[bytes, Sequence[bytes | None], Version | None]:
    """Return the headers without the lines that may change, their ETags, and KV-Min-Version.

    The result is not checked. But if its first part equals that of a valid head, then these headers
    are valid too, and have no empty line. An empty first part equals none: each has a Host.
    """
    if headers.count(b"\n") >= HTTP_HEADERS_MAX:  # `answer` may have left out one more
        return b"", (), None
    parts = _CHANGING.split(headers)
    min_version = None
    for digits in parts[2::3]:
        if digits is not None:
            if min_version is not None:  # the header must not be repeated
                return b"", (), None
            min_version = Version(unhexlify(digits))
    return b"".join(parts[::3]), parts[1::3], min_version
