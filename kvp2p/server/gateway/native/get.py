"""Answers GET and HEAD requests of the native API, from the store of this machine.

Keeps true: reads work without the node process. A read asks the node only when it must wait for its
KV-Min-Version, or is linearizable (`read_router.py`).
[I9] A list reads a limited number of rows (`store/reads/listing.py`).
The handlers raise RequestError and StoreError.
"""

from __future__ import annotations

import json
from binascii import hexlify
from dataclasses import dataclass
from typing import Final

from kvp2p.core.data.entry import PLAIN_HEAD, is_chunked, row_expires_at, row_value_at, row_version
from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import VERSION_ZERO, Version
from kvp2p.core.limits import KEY_BYTES_MAX, LIST_KEYS_MAX, PENDING_VERSIONS_MAX
from kvp2p.core.transaction.chunk_rows import shown_of
from kvp2p.server.gateway.current_view import CurrentView
from kvp2p.server.gateway.request.headers import HeaderFields
from kvp2p.server.gateway.request.target import (
    Route,
    Target,
    limit_of,
    parse_query,
    prefix_of,
    reject_query,
)
from kvp2p.server.gateway.response.responses import (
    HEADS,
    error_response,
    json_response,
    not_modified_response,
    plain_value_response,
    value_response,
    version_lines,
)
from kvp2p.server.gateway.response.values import ValueResponses
from kvp2p.server.http.json_text import ascii_json, ascii_metadata
from kvp2p.server.http.path_decoding import decode_key
from kvp2p.server.http.value_stream import ValueStream
from kvp2p.server.tokens.token_check import TokenChecker
from kvp2p.store.reads.listing import ListedKey, metadata_of, page_of
from kvp2p.store.reads.replica import View

_LIST_PARAMETERS: Final = frozenset({b"prefix", b"limit", b"cursor", b"delimiter"})
_DOT: Final = ord(".")
# the ASCII characters that need no escape in a JSON string
_JSON_PLAIN: Final = bytes(set(range(0x20, 0x7F)) - set(b'"\\'))
_KEY_NOT_FOUND: Final = "the key does not exist"
# the response to GET of a missing key, after the status line and the Date header
_MISSING: Final = error_response("key_not_found", _KEY_NOT_FOUND)[len(HEADS[404]) :]


@dataclass
class GetHandler:
    """Answers reads from the current view."""

    view: CurrentView
    token_checker: TokenChecker
    values: ValueResponses

    def plain_value(self, raw_target: bytes, authorization: bytes) -> bytes | None:
        """Return the response to a simple GET of a key, or None if `value` must answer.

        It serves keys without escapes and rows without metadata and expiry, in namespaces that the
        token may read, if `value` has checked this before. Raises StoreError.
        """
        start = raw_target.find(b"/", 4) + 1  # where the key begins; 0 if there is no key
        # Open the view before the lookup in `permitted`: opening it may clear `permitted`.
        view = self.view.view or self.view.open()
        namespace = self.token_checker.permitted.get(
            (authorization, raw_target[4 : start - 1], Permission.READ)
        )
        key = raw_target[start:]
        if (
            namespace is None
            or not start
            or not raw_target.startswith(b"/v1/")
            or b"%" in key
            or b"?" in key
            or b"#" in key
            or not 1 <= len(key) <= KEY_BYTES_MAX
            or key[0] == _DOT  # may be "." or "..", which are invalid
        ):
            return None
        row = view.stored_row(namespace, key)
        if row is None or not row.startswith(PLAIN_HEAD):
            return None
        return plain_value_response(row)

    def small_value(self, view: View, row: bytes | None) -> bytes | None:
        """Return the response to a simple GET of a key with this stored row.

        Return None if the value is in chunks.
        """
        if row is not None and is_chunked(row):
            return None
        if row is None or view.is_hidden(row):
            return HEADS[404] + _MISSING
        value = row[row_value_at(row) :]
        return value_response(hexlify(row[12:32]), header_lines(row), value, len(value))

    def row_key(self, target: Target, fields: HeaderFields) -> RowKey:
        """Return the namespace and the key of a request that may read them."""
        view = self.view.open()
        checker = self.token_checker
        # An invalid token is reported before other errors.
        checker.token(view, fields.authorization)
        reject_query(target)
        key = decode_key(target.key)
        return checker.authorize(view, fields.authorization, target.namespace, Permission.READ), key

    def value(
        self, target: Target, fields: HeaderFields, *, wants_body: bool = True
    ) -> bytes | ValueStream:
        """Answer GET of a key. Without `wants_body`, the caller cuts off the body."""
        view = self.view.open()
        namespace, key = self.row_key(target, fields)
        expected = fields.if_match()
        row = view.shown_row(namespace, key)
        if row is None or view.is_hidden(row):
            code = "key_not_found" if expected is None else "precondition_failed"
            return error_response(code, _KEY_NOT_FOUND)
        version = row_version(row)
        if isinstance(expected, bytes) and expected != version:
            return error_response(
                "precondition_failed",
                "the key has another version; see the KV-Version header",
                lines=version_lines(version),
            )
        if fields.if_none_match(hexlify(version)):
            return not_modified_response(hexlify(version))
        return self.values.respond(
            view, (namespace, key), row, header_lines(row), wants_body=wants_body
        )

    def keys(self, target: Target, fields: HeaderFields) -> bytes:
        """Answer GET of a namespace: a page of its keys in byte order."""
        view = self.view.open()
        checker = self.token_checker
        token = checker.token(view, fields.authorization)
        namespace = checker.namespace(view, token, target.namespace, Permission.READ).namespace
        query = parse_query(target.query, _LIST_PARAMETERS)
        prefix, delimiter = prefix_of(query), query.get(b"delimiter", b"")
        cursor = query.get(b"cursor", b"").decode("utf-8", "replace") or None
        replica = self.view.replica
        limit = limit_of(query, LIST_KEYS_MAX)
        if fields.is_linearizable():
            # `Replica.list` is faster, but opens a transaction that `why_incomplete` has not seen.
            page = page_of(
                view.transaction, namespace, prefix, limit, cursor, replica.now, delimiter
            )
        else:
            page = replica.list(namespace, prefix, limit, cursor, delimiter)
        end = b"" if page.cursor is None else b',"cursor":"%b"' % page.cursor.encode("ascii")
        if delimiter:
            prefixes = [one.decode("utf-8", "replace") for one in page.prefixes]
            end += b',"prefixes":' + ascii_json(prefixes)
        complete = b"true" if page.list_complete else b"false"
        keys = b",".join([_listed(one) for one in page.keys])
        return json_response(b'{"keys":[%b],"list_complete":%b%b}' % (keys, complete, end))

    def namespaces(self, target: Target, fields: HeaderFields) -> bytes:
        """Answer GET of /v1: the namespaces that the token may see, in the order of their ids."""
        view = self.view.open()
        token = self.token_checker.token(view, fields.authorization)
        reject_query(target)
        if token.permissions.isdisjoint({Permission.READ, Permission.ADMIN}):
            raise RequestError(
                "forbidden", f"the token {token.name!r} does not have the permission read"
            )
        seen = self.token_checker.namespaces(view, token)
        listed = [{"id": one.namespace.hex(), "title": one.title} for one in seen]
        return json_response(ascii_json({"namespaces": listed}))

    def require_token(self, fields: HeaderFields) -> None:
        """Raise RequestError unless a request has a valid token."""
        self.token_checker.token(self.view.open(), fields.authorization)

    def why_incomplete(self, target: Target, fields: HeaderFields) -> str:
        """Return why the view may show a read some writes without the earlier ones, or else ""."""
        view, checker = self.view.open(), self.token_checker
        transaction = view.transaction
        if not transaction.bootstrapped or transaction.uncovered != VERSION_ZERO:
            return "it is still catching up with the log"
        if target.route is Route.KEY:
            # A write may have a key twice. Its first row must not be shown without the second.
            stored = transaction.row(*self.row_key(target, fields))
            is_pending = stored is not None and shown_of(transaction, stored) is not stored
            return "it is still receiving a large value of this key" if is_pending else ""
        if target.route is not Route.NAMESPACE:
            return ""
        namespace = checker.authorize(view, fields.authorization, target.namespace, Permission.READ)
        prefix = prefix_of(parse_query(target.query, _LIST_PARAMETERS))
        for count, row in enumerate(transaction.pending_rows()):
            is_listed = row.namespace == namespace and row.key.startswith(prefix)
            if is_listed or count == PENDING_VERSIONS_MAX:
                return "it is still receiving a large value that the list may contain"
        return ""

    def has_version(self, version: Version) -> bool:
        """Return whether readers at this node see the write with this version, and all earlier
        writes [I3].
        """
        return self.view.open().has_all_chunks(version)


def no_plain_value(_raw_target: bytes, _authorization: bytes) -> None:
    """Return None. Ports without the native API call this instead of `GetHandler.plain_value`."""


def header_lines(row: bytes) -> bytes:
    """Return the header lines for the metadata and the expiry of a row."""
    metadata = metadata_of(row)
    lines = b"" if metadata is None else b"KV-Metadata: %b\r\n" % ascii_metadata(metadata)
    expires_at = row_expires_at(row)
    return lines + b"KV-Expires-At: %d\r\n" % expires_at if expires_at else lines


def _listed(one: ListedKey) -> bytes:
    """Return one key of a list as JSON."""
    if one.metadata is None and not one.expires_at and not one.key.translate(None, _JSON_PLAIN):
        return b'{"name":"%b","version":"%b"}' % (one.key, hexlify(one.version))
    parts = [b'{"name":%b' % json.dumps(one.key.decode("utf-8", "replace")).encode("ascii")]
    if one.expires_at:
        parts.append(b'"expiration":%d' % one.expires_at)
    if one.metadata is not None:
        parts.append(b'"metadata":' + one.metadata)  # stored as compact UTF-8 JSON
    parts.append(b'"version":"%b"}' % hexlify(one.version))
    return b",".join(parts)
