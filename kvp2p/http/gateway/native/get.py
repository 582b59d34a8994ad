"""Answers GET and HEAD requests of the native API, from the store of this machine.

Keeps true: reads work without the node process. A read asks the node only when it must wait for its
KV-Min-Version, or is linearizable (`read_router.py`).
A list reads a limited number of rows (`store/reads/listing.py`) [I9].
The handlers raise RequestError and StoreError.
"""

from binascii import hexlify
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import Final
from urllib.parse import quote

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import is_value, row_body, row_version
from kvp2p.core.data.system_rows import Permission, StoredNamespace
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import LOOKS_LIKE_ID, NamespaceId
from kvp2p.core.limits import LIST_KEYS_MAX, LIST_VALUES_BYTES_MAX, LISTED_NAMESPACES_MAX
from kvp2p.http.consistency import why_keys_incomplete, why_list_incomplete, why_store_incomplete
from kvp2p.http.gateway.current_view import READ, CurrentView
from kvp2p.http.gateway.request.exchange import Exchange, Response, Route, ValueFormat
from kvp2p.http.gateway.request.query import (
    flag_of,
    keys_of,
    limit_of,
    parse_query,
    prefix_of,
    reject_query,
)
from kvp2p.http.gateway.response.responses import (
    HEADS,
    error_response,
    json_response,
    keys_json,
    page_json,
    row_members,
    value_members,
)
from kvp2p.http.gateway.response.values import ValueResponses
from kvp2p.runtime.tokens.token_check import KEYS_LATER
from kvp2p.runtime.url_paths import decode_key
from kvp2p.schema.validation.json_text import ascii_json
from kvp2p.schema.validation.value_headers import raw_lines, served_lines
from kvp2p.store.reads.key_history import history_rooms, history_since_ms
from kvp2p.store.reads.listing import page_of

_LIST_PARAMETERS: Final = frozenset(
    {b"prefix", b"limit", b"cursor", b"delimiter", b"values", b"preview"}
)
# the response to GET of a missing key, after the status line and the Date header
_MISSING: Final = error_response("key_not_found", "the key does not exist")[len(HEADS[404]) :]
NATIVE_FORMAT: Final = ValueFormat(
    b"KV-Metadata: %b\r\n",
    b"KV-Expires-At: %d\r\n",
    b"Accept-Ranges: bytes\r\n",
    lambda _: HEADS[404] + _MISSING,
    is_ascii=True,
    headers=served_lines,
)
RAW_FORMAT: Final = NATIVE_FORMAT._replace(headers=raw_lines)
# The queries that the GET of a key may have, besides a URL token.
_FORMATS: Final[dict[bytes | None, ValueFormat]] = {
    **dict.fromkeys((None, b"raw=false", b"raw=False"), NATIVE_FORMAT),
    **dict.fromkeys((b"raw", b"raw=", b"raw=true", b"raw=True"), RAW_FORMAT),
}


def row_key(view: CurrentView, exchange: Exchange, permission: Permission) -> RowKey:
    """Return the namespace and the key of a request, after checking its permission."""
    try:
        if exchange.query is not None and (exchange.is_write or exchange.query not in _FORMATS):
            reject_query(exchange.query)
        key = decode_key(exchange.key)
    except RequestError:
        view.token(exchange.authorization)  # an invalid token is reported before other errors
        raise
    return view.authorize(exchange.authorization, exchange.namespace, permission, (key,)), key


def prefix_query(
    view: CurrentView, exchange: Exchange, names: frozenset[bytes]
) -> tuple[NamespaceId, dict[bytes, bytes]]:
    """Return the namespace and the query of a request, if it may read the keys of its `prefix`."""
    namespace = view.authorize(exchange.authorization, exchange.namespace, READ, KEYS_LATER)
    query = parse_query(exchange.query, names)
    view.require_keys(exchange.authorization, READ, namespace, [prefix_of(query)])
    return namespace, query


@dataclass(frozen=True, slots=True)
class GetHandler:
    """Answers reads from the current view."""

    view: CurrentView
    values: ValueResponses
    history_bytes_max: int

    def value(self, exchange: Exchange) -> Response | None:
        """Answer GET of a key."""
        at = row_key(self.view, exchange, READ)
        return self.values.get(exchange, at, _FORMATS[exchange.query])

    def keys(self, exchange: Exchange) -> Response:
        """Answer GET of a namespace: a page of its keys in byte order."""
        namespace, query = prefix_query(self.view, exchange, _LIST_PARAMETERS)
        replica = self.view.replica
        prefix = prefix_of(query)
        delimiter = query.get(b"delimiter", b"")
        cursor = query.get(b"cursor", b"").decode("utf-8", "replace") or None
        limit = limit_of(query, LIST_KEYS_MAX)
        preview = _preview_of(query)
        has_values = flag_of(query, b"values") or preview is not None
        if has_values or exchange.fields.is_linearizable():
            # `Replica.list` is faster, but opens another transaction than the view has.
            txn = self.view.open().transaction
            now_s = replica.now()
            size = LIST_VALUES_BYTES_MAX if has_values else None
            page = page_of(txn, namespace, prefix, limit, cursor, lambda: now_s, delimiter, size)
        else:
            page = replica.list(namespace, prefix, limit, cursor, delimiter)
        end = b""
        if delimiter:
            prefixes = [prefix.decode("utf-8", "replace") for prefix in page.prefixes]
            end = b',"prefixes":' + ascii_json(prefixes)
        if has_values:
            listed = self._with_values(namespace, (listed.key for listed in page.keys), preview)
        else:
            listed = keys_json(page, is_native=True)
        return self.values.document(exchange, json_response(page_json(page, listed, end)))

    def many(self, exchange: Exchange) -> Response:
        """Answer `?key=a&key=b`: those of the keys that exist, from one transaction."""
        listed = self._with_values(self._namespace_of_many(exchange), exchange.keys, None)
        return self.values.document(exchange, json_response(b'{"keys":%b}' % listed))

    def _namespace_of_many(self, exchange: Exchange) -> NamespaceId:
        self.view.token(exchange.authorization)
        exchange.keys = keys_of(exchange.query)
        return self.view.authorize(exchange.authorization, exchange.namespace, READ, exchange.keys)

    def _with_values(
        self, namespace: NamespaceId, keys: Iterable[bytes], preview: int | None
    ) -> bytes:
        """Return a JSON list of keys, with the values that are in their rows and fit [I9]."""
        view = self.view.open()
        room = LIST_VALUES_BYTES_MAX
        items = []
        for key in keys:
            if (row := view.visible_row(namespace, key)) is None:
                continue
            members = row_members(row)
            if is_value(row) and room > 0:
                members += value_members(row_body(row), preview)
                room -= len(row)
            name = ascii_json(key.decode("utf-8", "replace"))
            version = hexlify(row_version(row))
            items.append(b'{"name":%b,"version":"%b"%b}' % (name, version, members))
        return b"[%b]" % b",".join(items)

    def namespaces(self, exchange: Exchange) -> Response:
        """Answer GET of /v1: the namespaces that the token may read, in the order of their ids.

        `?name=` selects one by its title or id. A token that may only write can do that, too.
        A page that is not the last has a `cursor`.
        """
        token = self.view.token(exchange.authorization)
        view = self.view.open()
        checker = self.view.token_checker
        query = parse_query(exchange.query, frozenset({b"name", b"cursor"}))
        name, rest = query.get(b"name"), {}
        if name is not None:
            segment = quote(name, safe="").encode("ascii")
            try:
                seen = [checker.namespace(view, token, segment, READ, keys=())]
            except RequestError:
                if not token.has(Permission.WRITE):
                    raise
                seen = [checker.namespace(view, token, segment, Permission.WRITE, keys=())]
        elif token.has(READ):
            seen = _after_cursor(checker.namespaces(view, token), query.get(b"cursor"))
            if len(seen) > LISTED_NAMESPACES_MAX:
                del seen[LISTED_NAMESPACES_MAX:]
                rest = {"cursor": seen[-1].namespace.hex()}
        else:
            raise RequestError(
                "forbidden", f"the token {token.name!r} does not have the permission read"
            )
        listed: list[dict[str, object]] = [
            {"id": namespace.namespace.hex(), "title": namespace.title}
            | (
                {"bucket_threshold": namespace.bucket_threshold}
                if namespace.bucket_threshold
                else {}
            )
            | ({"has_flags": True} if namespace.has_flags else {})
            for namespace in seen
        ]
        if not view.is_edge:  # an edge answers no request for an earlier state
            txn, ids = view.transaction, [namespace.namespace for namespace in seen]
            rooms = history_rooms(txn, ids, self.history_bytes_max)
            for shown, namespace_id, room in zip(listed, ids, rooms, strict=True):
                shown["history_since_ms"] = history_since_ms(txn, namespace_id)
                shown["history_room_bytes"] = room
        document = {"namespaces": listed, **rest}
        return self.values.document(exchange, json_response(ascii_json(document)))

    def why_incomplete(self, exchange: Exchange) -> str:
        """Return why this read could see a write without all earlier ones, or "" if it cannot."""
        transaction = self.view.open().transaction
        if why := why_store_incomplete(transaction):
            return why
        if exchange.route is Route.KEY:
            namespace, key = row_key(self.view, exchange, READ)
            return why_keys_incomplete(transaction, namespace, (key,))
        if exchange.route is Route.KEYS:
            namespace = self._namespace_of_many(exchange)
            return why_keys_incomplete(transaction, namespace, exchange.keys)
        if exchange.route is not Route.NAMESPACE:
            return ""
        namespace, query = prefix_query(self.view, exchange, _LIST_PARAMETERS)
        return why_list_incomplete(transaction, namespace, prefix_of(query))


def _after_cursor(namespaces: list[StoredNamespace], cursor: bytes | None) -> list[StoredNamespace]:
    if not cursor:
        return namespaces
    if not LOOKS_LIKE_ID.fullmatch(text := cursor.decode("latin-1")):
        raise RequestError("bad_cursor", "the cursor is not from a list of namespaces")
    return namespaces[bisect_right(namespaces, bytes.fromhex(text), key=attrgetter("namespace")) :]


def _preview_of(query: dict[bytes, bytes]) -> int | None:
    text = query.get(b"preview")
    if text is None:
        return None
    if not (text.isdigit() and len(text) <= 9):
        raise RequestError("bad_query", "preview must be a number of bytes, of up to 9 digits")
    return int(text)
