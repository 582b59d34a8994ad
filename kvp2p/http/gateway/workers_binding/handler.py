"""Serves the KV binding of a Worker: the HTTP protocol that workerd speaks for `env.KV`.

workerd turns each `get`, `put`, `delete` and `list` into a request. A read is answered from this
node's store, which takes the place of Cloudflare's cache. Only if the node lags by more than the
read's `cacheTtl` is the leader asked (`freshness.py`). Large responses are streamed.

Keeps true:
* A read needs no other process, unless `cacheTtl` requires newer data than this node has, or it has
  waited for KV-Consistency or KV-Min-Version (`native/read_router.py`).
* A linearizable read uses the view that is open after its wait, whatever `cacheTtl` is.
* The metadata of a value is sent as raw UTF-8 JSON, which workerd parses. In a list it is a string
  that contains JSON, as workerd expects.
* Each put replaces the whole entry. So a put without metadata or expiry removes those of the old
  entry.
* Clients write one key in several ways: `a+b` in a GET is `a%2Bb` in a DELETE. With the parameter
  `urlencoded=true`, both are decoded once, which gives the same key.
Source: the behaviour of workerd (`kv.c++`) and Miniflare (`kv/validator`).
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final
from urllib.parse import quote

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import LIST_KEYS_MAX
from kvp2p.http.cloudflare.bulk_get import BulkGet, BulkValues, parse_bulk_get
from kvp2p.http.cloudflare.parameters import (
    cache_ttl_of,
    expiry_of,
    list_page,
    metadata_of_field,
    number_of,
    read_query,
)
from kvp2p.http.consistency import why_keys_incomplete, why_list_incomplete, why_store_incomplete
from kvp2p.http.gateway.current_view import READ, WRITE, CurrentView, node_lag_s
from kvp2p.http.gateway.request.exchange import Exchange, Response, Route, ValueFormat
from kvp2p.http.gateway.response.delayed import DelayedResponses
from kvp2p.http.gateway.response.responses import (
    HEADS,
    VALUE,
    json_response,
    json_stream_head,
    keys_json,
    page_json,
    text_response,
)
from kvp2p.http.gateway.response.values import CACHE_HIT, CACHE_MISS, ValueResponses
from kvp2p.http.gateway.workers_binding.freshness import Freshness
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.runtime.url_paths import decode_key
from kvp2p.schema.response import Headers
from kvp2p.schema.response import Response as LeaderResponse
from kvp2p.schema.validation.key_validation import require_key
from kvp2p.schema.validation.value_headers import DEFAULT_LINES
from kvp2p.store.reads.listing import is_missing_namespace

_DEFAULT_CACHE_TTL_S: Final = 60  # the default of Cloudflare
CACHE_STALE: Final = b"CF-Cache-Status: STALE\r\n"
_METADATA = b"CF-KV-Metadata: %b\r\n"
_EXPIRY = b"CF-Expiration: %d\r\n"


@dataclass(frozen=True, slots=True)
class BindingHandler:
    """Handles the requests. RequestError has Cloudflare's texts."""

    view: CurrentView
    values: ValueResponses
    node: NodeClient
    freshness: Freshness
    delayed: DelayedResponses

    def _row_key(self, exchange: Exchange, permission: Permission) -> RowKey:
        namespace = self.view.authorize(
            exchange.authorization, exchange.namespace, permission, KEYS_LATER
        )
        key = (decode_key if is_encoded(exchange.query) else require_key)(exchange.key)
        self.view.require_keys(exchange.authorization, permission, namespace, (key,))
        return namespace, key

    def _readable(self, exchange: Exchange, keys: Iterable[bytes]) -> NamespaceId:
        """Return the namespace of a request, if it may read these keys or prefixes."""
        namespace = self.view.authorize(
            exchange.authorization, exchange.namespace, READ, KEYS_LATER
        )
        self.view.require_keys(exchange.authorization, READ, namespace, keys)
        return namespace

    def why_incomplete(self, exchange: Exchange) -> str:
        """Return why this read could see a write without all earlier ones, or "" if it cannot."""
        transaction = self.view.open().transaction
        if why := why_store_incomplete(transaction):
            return why
        if exchange.route is Route.BINDING_KEY:
            namespace, key = self._row_key(exchange, READ)
            return why_keys_incomplete(transaction, namespace, (key,))
        if exchange.route is Route.BINDING_BULK:
            namespace = self._readable(exchange, exchange.keys)
            return why_keys_incomplete(transaction, namespace, exchange.keys)
        prefix = read_query(exchange.query).get(b"prefix", b"")
        return why_list_incomplete(transaction, self._readable(exchange, (prefix,)), prefix)

    def put(self, exchange: Exchange) -> Put:
        """Return the operation. Check in Miniflare's order: key, expiry, metadata, value."""
        namespace, key = self._row_key(exchange, WRITE)
        expires_at, expires_in = expiry_of(read_query(exchange.query), self.view.replica.now)
        metadata = metadata_of_field(exchange.fields.values.get(b"cf-kv-metadata"))
        return Put(namespace, key, exchange.value(), metadata, expires_at, expires_in=expires_in)

    def delete(self, exchange: Exchange) -> Delete:
        return Delete(*self._row_key(exchange, WRITE))

    def get(self, exchange: Exchange) -> Response | None:
        ttl = cache_ttl_of(read_query(exchange.query))
        status = self._cache_status(exchange, ttl)
        at = self._row_key(exchange, READ)
        if ttl is None or not self._must_ask_leader(exchange, status):
            # The status stays the same until the node lags.
            is_stable = is_encoded(exchange.query) and status is CACHE_HIT
            is_outdated = partial(node_lag_s, self.node) if is_stable else lambda: True
            return self.values.get(exchange, at, _format(status, is_outdated))
        self.delayed.wait_for(exchange, partial(self._get_from_leader, exchange, at))
        return None

    async def _get_from_leader(self, exchange: Exchange, at: RowKey) -> Response | None:
        target = b"/%b?urlencoded=true" % quote(at[1], safe="").encode("ascii")
        answer = await self._ask_leader(exchange, at[0], target, b"")
        if answer is None or answer.status not in {200, 404}:
            at = self._row_key(exchange, READ)  # the token may have been revoked
            return self.values.get(exchange, at, _format(CACHE_STALE, lambda: True))
        if answer.status == 404:
            return text_response(404, "Not Found", CACHE_MISS)
        headers = answer.headers
        lines = CACHE_MISS
        if metadata := headers.get(b"cf-kv-metadata"):
            lines += _METADATA % metadata
        if expires_at := headers.get(b"cf-expiration"):
            lines += _EXPIRY % int(expires_at)
        version = headers[b"kv-version"]
        value = answer.body
        return VALUE % (HEADS[200], DEFAULT_LINES, len(value), version, version, lines, value)

    def keys(self, exchange: Exchange) -> Response:
        status = self._cache_status(exchange, None)
        query = read_query(exchange.query)
        namespace = self._readable(exchange, (query.get(b"prefix", b""),))
        limit = _limit(query.get(b"key_count_limit"))
        transaction = self.view.open().transaction if exchange.fields.is_linearizable() else None
        page = list_page(self.view.replica, namespace, query, limit, transaction)
        body = page_json(page, keys_json(page, quotes_metadata=True))
        return self.values.document(exchange, json_response(body, lines=status))

    def parse_bulk(self, exchange: Exchange) -> BulkGet:
        """Return the request of a bulk get, and set `exchange.keys`."""
        try:
            self._readable(exchange, ())
        except RequestError as error:
            # The namespace may arrive while the read waits.
            if not (exchange.fields.has_options and is_missing_namespace(error)):
                raise
        request = parse_bulk_get(exchange.body or b"")
        exchange.keys = request.raw_keys
        return request

    def bulk(self, exchange: Exchange, request: BulkGet) -> Response | None:
        namespace = self._readable(exchange, exchange.keys)
        if not self._bulk_asks_leader(exchange, request):
            values = BulkValues(self.view.open(), namespace, request, is_framed=not exchange.closes)
            if values.is_small and not self.delayed.must_wait:
                return self.delayed.timed(_small_response, values)
        self.delayed.wait_for(exchange, partial(self.find_bulk, exchange, request))
        return None

    def _bulk_asks_leader(self, exchange: Exchange, request: BulkGet) -> bool:
        ttl_s = request.cache_ttl
        status = self._cache_status(exchange, ttl_s)
        return ttl_s is not None and self._must_ask_leader(exchange, status)

    async def find_bulk(self, exchange: Exchange, request: BulkGet) -> Response:
        """Return the response to a bulk get, after any waits that it needs."""
        namespace = self._readable(exchange, exchange.keys)
        if self._bulk_asks_leader(exchange, request):
            response = await self._ask_leader(exchange, namespace, b"/bulk/get", request.encode())
            if response is not None and response.status == 200:
                return json_response(response.body)
        if not exchange.fields.is_linearizable():  # a linearizable read must keep its view
            await self.delayed.wait_for_step(exchange)
        is_framed = not exchange.closes  # read it once: it may change during the waits below
        values = BulkValues(self.view.open(), namespace, request, is_framed=is_framed)
        if values.is_small:
            return _small_response(values)
        holder = self.view.holder(exchange.authorization)
        streams = self.view.cache.streams if values.is_cached else self.values.streams
        stream = streams.open(holder, (namespace, b"many keys"), lambda: values)
        self.view.hand_over()
        await values.fetch(stream, self.view.cache, holder)
        await stream.check(values.require_json())
        stream.head = json_stream_head(is_framed=is_framed)
        stream.body_bytes = values.value_bytes
        stream.read_ahead()
        return stream

    def _cache_status(self, exchange: Exchange, ttl_s: int | None) -> bytes:
        if exchange.fields.has_options and exchange.fields.is_linearizable():
            return CACHE_HIT
        return (
            CACHE_HIT if node_lag_s(self.node) <= (ttl_s or _DEFAULT_CACHE_TTL_S) else CACHE_STALE
        )

    def _must_ask_leader(self, exchange: Exchange, status: bytes) -> bool:
        """Return whether to ask the leader. A request without a token cannot be sent there."""
        return status is CACHE_STALE and bool(exchange.authorization) and self.freshness.may_ask

    async def _ask_leader(
        self, exchange: Exchange, namespace: NamespaceId, target: bytes, body: bytes
    ) -> LeaderResponse | None:
        headers: Headers = (
            (b"Authorization", exchange.authorization or b""),
            (b"X-KV-Namespace", namespace.hex().encode("ascii")),
        )
        if version := exchange.fields.min_version():  # that node may have been replaced as leader
            headers = (*headers, (b"KV-Min-Version", version.hex().encode("ascii")))
        return await self.freshness.ask_leader(exchange.method, target, headers, body)


def _small_response(values: BulkValues) -> bytes:
    for _ in values.require_json():
        pass
    return json_response(values.whole())


def _format(status: bytes, is_outdated: Callable[[], object]) -> ValueFormat:
    def missing(_: Exchange) -> bytes:
        return text_response(404, "Not Found", status)

    return ValueFormat(_METADATA, _EXPIRY, status, missing, False, is_outdated)


def is_encoded(query: bytes | None) -> bool:
    """Return whether the key of a request with this query is percent-encoded."""
    return read_query(query).get(b"urlencoded", b"").lower() == b"true"


def _limit(raw: bytes | None) -> int:
    if raw is None:
        return LIST_KEYS_MAX
    limit, shown = number_of(raw)
    if 1 <= limit <= LIST_KEYS_MAX:
        return limit
    what = f"less than {LIST_KEYS_MAX}" if limit > 0 else "greater than 0"
    raise RequestError(
        "bad_limit", f"Invalid key_count_limit of {shown}. Please specify an integer {what}."
    )
