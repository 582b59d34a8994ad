"""Handles all requests of the Workers binding protocol.

Decides: which reads are answered from this node's store, which by the leader (`freshness.py`), and
which are streamed.
Keeps true:
* A read needs no other process, unless `cacheTtl` requires newer data than this node has.
* The metadata of a value is sent as raw UTF-8 JSON, which workerd parses. In a list it is a string
  that contains JSON, as workerd expects.
* Each put replaces the whole entry. So a put without metadata or expiry removes those of the old
  entry.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

import trio

from kvp2p.client.steps import Response as LeaderResponse
from kvp2p.core.data.entry import row_expires_at
from kvp2p.core.data.operations import Delete, Operation, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import LIST_KEYS_MAX, VALUE_BYTES_MAX
from kvp2p.server.gateway.current_view import CurrentView, node_lag_s
from kvp2p.server.gateway.request.exchange import Exchange
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import Route, Target
from kvp2p.server.gateway.response.delayed import DelayedResponses, Response
from kvp2p.server.gateway.response.responses import json_response, json_stream_head, value_response
from kvp2p.server.gateway.response.values import ValueResponses
from kvp2p.server.gateway.workers_binding.freshness import Freshness
from kvp2p.server.gateway.workers_binding.protocol import (
    CACHE_HIT,
    CACHE_MISS,
    CACHE_STALE,
    decode_binding_key,
    not_found_response,
)
from kvp2p.server.http.cloudflare_bulk import BulkGet, BulkValues, parse_bulk_get
from kvp2p.server.http.cloudflare_rules import (
    cache_ttl_of,
    expiry_of,
    metadata_of_field,
    number_of,
    read_query,
    require_key_bytes,
)
from kvp2p.server.http.error_statuses import value_too_large
from kvp2p.server.http.json_text import ascii_json
from kvp2p.server.http.value_stream import ValueStream, ValueStreams
from kvp2p.server.tokens.token_check import TokenChecker
from kvp2p.server.unix_socket.node_client import NodeClient
from kvp2p.store.reads.listing import ListedKey, metadata_of

_DEFAULT_CACHE_TTL_S: Final = 60  # the default of Cloudflare
_HEADERS_OF_ROW: Final = (
    (b"cf-kv-metadata", b"CF-KV-Metadata"),
    (b"cf-expiration", b"CF-Expiration"),
)


@dataclass(frozen=True, slots=True)
class BindingHandler:
    """Handles the requests. RequestError has Cloudflare's texts."""

    view: CurrentView
    token_checker: TokenChecker
    values: ValueResponses
    streams: ValueStreams
    node: NodeClient
    freshness: Freshness
    delayed: DelayedResponses

    def _namespace(
        self, target: Target, fields: HeaderFields, permission: Permission
    ) -> NamespaceId:
        """Return the namespace of a request after checking the permission."""
        authorization = None if target.is_open else fields.authorization
        return self.token_checker.authorize(
            self.view.open(), authorization, target.namespace, permission
        )

    def operation(self, exchange: Exchange, value: bytes | None) -> Operation:
        """Return the operation of a PUT or DELETE. Raises RequestError.

        `value` is the body. A dropped body is passed as None, and one that is uploaded in chunks
        as b"". The order of the checks is Miniflare's: key, TTL or expiration, metadata, value.
        """
        target, fields = exchange.target, exchange.fields
        assert fields is not None
        namespace = self._namespace(target, fields, Permission.WRITE)
        query = read_query(target.query)
        key = decode_binding_key(target, query)
        if exchange.method == b"DELETE":
            return Delete(namespace, key)
        expires_at, expires_in = expiry_of(query, self.view.replica.now())
        metadata = metadata_of_field(fields.values.get(b"cf-kv-metadata"))
        if exchange.body_bytes > VALUE_BYTES_MAX:
            raise value_too_large(exchange.body_bytes)
        if value is None:
            # When the head of the request arrived, this node did not have the token yet, so it
            # dropped the body. The token has arrived since.
            raise RequestError("not_ready", "the token was unknown when the request began; retry")
        return Put(namespace, key, value, metadata, expires_at, expires_in=expires_in)

    def read(self, exchange: Exchange) -> Response | None:
        """Answer a GET or a bulk get. Raises RequestError and StoreError."""
        target, fields = exchange.target, exchange.fields
        assert fields is not None
        if target.route is Route.BINDING_BULK:
            return self._bulk(exchange)
        if target.route is Route.BINDING_LIST:
            return self._keys(target, fields, self._cache_status(_DEFAULT_CACHE_TTL_S))
        query = read_query(target.query)
        ttl = cache_ttl_of(query)
        status = self._cache_status(ttl or _DEFAULT_CACHE_TTL_S)
        if ttl is None or not self._must_ask_leader(exchange, status):
            return self._value(target, fields, status)
        # Check the permission before the leader is asked.
        namespace = self._namespace(target, fields, Permission.READ)
        path = quote(decode_binding_key(target, query), safe="").encode("ascii")

        async def ask() -> Response:
            response = await self._ask_leader(
                exchange, namespace, b"/%b?urlencoded=true" % path, b""
            )
            if response is not None and response.status == 404:
                return not_found_response(CACHE_MISS)
            if response is None or response.status != 200:
                return self._value(target, fields, status)
            headers = response.headers
            lines = [
                b"%b: %b\r\n" % (shown, headers[name])
                for name, shown in _HEADERS_OF_ROW
                if name in headers
            ]
            body = response.body
            return value_response(
                headers[b"kv-version"], b"".join([CACHE_MISS, *lines]), body, len(body)
            )

        self.delayed.wait_for(exchange, ask)
        return None

    def _value(
        self, target: Target, fields: HeaderFields, cache_status: bytes
    ) -> bytes | ValueStream:
        """Answer GET of a key from the store of this machine."""
        view = self.view.open()
        namespace = self._namespace(target, fields, Permission.READ)
        key = decode_binding_key(target, read_query(target.query))
        row = view.shown_row(namespace, key)
        if row is None or view.is_hidden(row):
            return not_found_response(cache_status)
        metadata = metadata_of(row)
        lines = (
            cache_status
            if metadata is None
            else b"%bCF-KV-Metadata: %b\r\n" % (cache_status, metadata)
        )
        if expires_at := row_expires_at(row):
            lines += b"CF-Expiration: %d\r\n" % expires_at
        return self.values.respond(view, (namespace, key), row, lines)

    def _keys(self, target: Target, fields: HeaderFields, cache_status: bytes) -> bytes:
        """Answer a request for a page of the keys of a namespace."""
        namespace = self._namespace(target, fields, Permission.READ)
        query = read_query(target.query)
        prefix = query.get(b"prefix", b"")
        require_key_bytes(prefix)
        cursor = query.get(b"cursor", b"").decode("utf-8", "replace") or None
        try:
            page = self.view.replica.list(
                namespace, prefix, _limit(query.get(b"key_count_limit")), cursor
            )
        except RequestError as error:
            if error.code == "bad_cursor":
                raise RequestError(error.code, "Invalid cursor") from error
            raise
        listed: dict[str, object] = {
            "keys": [_listed(one) for one in page.keys],
            "list_complete": page.list_complete,
        }
        if page.cursor is not None:
            listed["cursor"] = page.cursor
        return json_response(ascii_json(listed), lines=cache_status)

    def _bulk(self, exchange: Exchange) -> Response | None:
        fields, target = exchange.fields, exchange.target
        assert fields is not None
        namespace = self._namespace(target, fields, Permission.READ)
        request = parse_bulk_get(exchange.body or b"")
        exchange.keys = request.raw_keys
        asks_leader = request.cache_ttl is not None and self._must_ask_leader(
            exchange, self._cache_status(request.cache_ttl)
        )
        if not asks_leader:
            values = BulkValues(self.view.open(), namespace, request, is_framed=not exchange.closes)
            if values.is_small:
                return _small_response(values)
        self.delayed.wait_for(
            exchange, lambda: self._find_bulk(exchange, namespace, request, asks_leader=asks_leader)
        )
        return None

    async def _find_bulk(
        self, exchange: Exchange, namespace: NamespaceId, request: BulkGet, *, asks_leader: bool
    ) -> Response:
        if asks_leader:
            response = await self._ask_leader(exchange, namespace, b"/bulk/get", request.encode())
            if response is not None and response.status == 200:
                return json_response(response.body)
        is_framed = not exchange.closes  # read it once: it may change during the waits below
        values = BulkValues(self.view.open(), namespace, request, is_framed=is_framed)
        if values.is_small:
            return _small_response(values)
        stream = self.streams.open((namespace, b"many keys"), lambda: values)
        self.view.hand_over()
        try:
            for _ in values.require_json():
                await trio.lowlevel.checkpoint()
        except BaseException:
            stream.close()
            raise
        stream.head = json_stream_head(is_framed=is_framed)
        stream.body_bytes = values.value_bytes
        stream.read_ahead()
        return stream

    def _cache_status(self, ttl_s: int) -> bytes:
        return CACHE_HIT if node_lag_s(self.node) <= ttl_s else CACHE_STALE

    def _must_ask_leader(self, exchange: Exchange, status: bytes) -> bool:
        """Return whether to ask the leader. A request without a token cannot be sent there."""
        return status is CACHE_STALE and not exchange.target.is_open and self.freshness.may_ask

    async def _ask_leader(
        self, exchange: Exchange, namespace: NamespaceId, target: bytes, body: bytes
    ) -> LeaderResponse | None:
        assert exchange.fields is not None
        headers = (
            (b"Authorization", exchange.fields.authorization),
            (b"X-KV-Namespace", namespace.hex().encode("ascii")),
        )
        return await self.freshness.ask_leader(exchange.method, target, headers, body)


def _small_response(values: BulkValues) -> bytes:
    for _ in values.require_json():
        pass
    return json_response(values.whole())


def _listed(one: ListedKey) -> dict[str, object]:
    listed: dict[str, object] = {"name": one.key.decode("utf-8", "replace")}
    if one.expires_at:
        listed["expiration"] = one.expires_at
    if one.metadata is not None:
        listed["metadata"] = one.metadata.decode("utf-8")
    return listed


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
