"""Single values, their metadata, and lists of keys in Cloudflare's REST API.

The api process serves its other routes.
Keeps true:
* If the body is not a form, the whole body is the value, whatever its content type. The live
  service does the same: it even stores the JSON in which old SDKs send a value and its metadata.
* A put replaces the whole entry, so it removes the previous metadata and expiry.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import LIST_KEYS_MAX
from kvp2p.http.cloudflare.credentials import namespace_of, require_account, token_of
from kvp2p.http.cloudflare.errors import BAD_LIST_LIMIT, CloudflareError
from kvp2p.http.cloudflare.parameters import (
    expiry_of,
    list_page,
    metadata_of_field,
    read_query,
    whole_number,
)
from kvp2p.http.consistency import require_local
from kvp2p.http.gateway.current_view import READ, WRITE, CurrentView
from kvp2p.http.gateway.request.exchange import Exchange, Response, ValueFormat
from kvp2p.http.gateway.response.delayed import DelayedResponses
from kvp2p.http.gateway.response.errors import error_response_for
from kvp2p.http.gateway.response.responses import NO_STORE, keys_json, rest_response
from kvp2p.http.gateway.response.values import ValueResponses
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.runtime.url_paths import decode_key
from kvp2p.schema.validation.value_headers import NO_TYPE
from kvp2p.store.reads.listing import Page, metadata_of

_LIST_KEYS_MIN: Final = 10


@dataclass(frozen=True, slots=True)
class RestHandler:
    """Handles the requests. The methods raise one of REFUSALS."""

    view: CurrentView
    values: ValueResponses
    delayed: DelayedResponses

    def _namespace(
        self, exchange: Exchange, permission: Permission, keys: Iterable[bytes]
    ) -> NamespaceId:
        view = self.view.view or self.view.open()
        checker = self.view.token_checker
        fields = exchange.fields
        if fields.has_options:
            require_local(fields.values.get(b"kv-consistency", b"local"))
        access = (exchange.authorization, exchange.namespace, permission, exchange.account)
        namespace = checker.permitted.get(access)
        if namespace is None:
            token = token_of(checker, view, fields.values)
            require_account(token, exchange.account, exchange.head.split(None, 2)[1])
            found = namespace_of(checker, view, token, exchange.namespace, permission, keys)
            namespace = found.namespace
            checker.remember(token, access, namespace)
        return namespace

    def _row_key(self, exchange: Exchange, permission: Permission) -> RowKey:
        namespace = self._namespace(exchange, permission, KEYS_LATER)
        key = decode_key(exchange.key)
        self.view.require_keys(exchange.authorization, permission, namespace, (key,))
        return namespace, key

    def get(self, exchange: Exchange) -> Response | None:
        """Return a value, without a JSON envelope."""
        at = self._row_key(exchange, READ)
        return self.values.get(exchange, at, _FORMAT)

    def metadata(self, exchange: Exchange) -> bytes:
        """Return the metadata of a key, or null if it has none."""
        namespace, key = self._row_key(exchange, READ)
        row = self.view.open().visible_row(namespace, key)
        return _missing(exchange) if row is None else rest_response(metadata_of(row) or b"null")

    def put(self, exchange: Exchange) -> Put:
        namespace, key = self._row_key(exchange, WRITE)
        expires_at, expires_in = expiry_of(read_query(exchange.query), self.view.replica.now)
        metadata = metadata_of_field(exchange.form_metadata)
        return Put(namespace, key, exchange.value(), metadata, expires_at, expires_in=expires_in)

    def delete(self, exchange: Exchange) -> Delete:
        return Delete(*self._row_key(exchange, WRITE))

    def keys(self, exchange: Exchange) -> Response | None:
        """Return a page of keys. The cursor of the last page is "", so clients stop there."""
        namespace = self._namespace(exchange, READ, KEYS_LATER)
        query = read_query(exchange.query)
        self.view.require_keys(exchange.authorization, READ, namespace, [query.get(b"prefix", b"")])
        limit = whole_number(query, b"limit", LIST_KEYS_MAX) or 0
        if not _LIST_KEYS_MIN <= limit <= LIST_KEYS_MAX:
            bound = f"least {_LIST_KEYS_MIN}" if limit < _LIST_KEYS_MIN else f"most {LIST_KEYS_MAX}"
            raise CloudflareError(400, BAD_LIST_LIMIT, f"limit argument must be at {bound}")
        replica = self.view.replica
        first = list_page(replica, namespace, query, limit)
        if first.keys or not first.cursor:
            return self.values.document(exchange, _page_response(first))

        async def skip_empty_pages() -> Response:
            """Skip pages that have only deleted keys, because SDKs stop at an empty page."""
            page = first
            while page.cursor and not page.keys and not exchange.is_abandoned:
                await self.delayed.wait_for_step(exchange)
                page = replica.list(namespace, query.get(b"prefix", b""), limit, page.cursor)
            return self.values.document(exchange, _page_response(page))

        self.delayed.wait_for(exchange, skip_empty_pages)
        return None


def _missing(exchange: Exchange) -> bytes:
    return error_response_for(exchange, RequestError("key_not_found", "key not found"))


_FORMAT: Final = ValueFormat(
    b"", b"expiration: %d\r\n", b"", _missing, default_lines=NO_TYPE + NO_STORE
)


def _page_response(page: Page) -> bytes:
    info = b',"result_info":{"count":%d,"cursor":"%b"}'
    return rest_response(keys_json(page) + info % (len(page.keys), (page.cursor or "").encode()))
