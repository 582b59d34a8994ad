"""Pages of key lists.

Decides: which keys are on a page, and the cursor of the next page. The same code reads a node's
file and the stores of the simulator.
Keeps true
* A page has no tombstones and no expired rows, and a deleted namespace has no pages [I7].
* If chunks of a row are missing, the page has the row that readers see instead, if there is
  one [I3].
* The cursor contains the last key of a full page, or the last key that was read for a page that is
  not full. So a key that exists during the whole list is returned exactly once [C8].
* A page reads a limited number of rows [I9]. So where many keys were deleted, a page may be short
  or even empty, and still have a cursor.
In and out: a read transaction and a cursor in; copies of the listed keys and their metadata out.
"""

from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple

from kvp2p.core.base64url import decode_base64url
from kvp2p.core.data.row import (
    FLAG_METADATA,
    PLAIN_HEAD,
    ROW_EXPIRY,
    ROW_FLAGS,
    ROW_HEAD_BYTES,
    ROW_VERSION,
    is_chunked,
    is_tombstone,
    row_body,
    row_value_at,
)
from kvp2p.core.data.sites import WRITE_ONLY_PREFIX, decode_write_only
from kvp2p.core.data.system_rows import (
    StoredNamespace,
    decode_value,
    namespace_key,
    shows_namespace,
)
from kvp2p.core.data.unknown_fields import later_format, require_supported
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, SYSTEM_NAMESPACE, NamespaceId, Version
from kvp2p.core.limits import (
    ACCESS_CACHED_MAX,
    FLAGS_BYTES_MAX,
    FLAGS_MAX,
    KEY_BYTES_MAX,
    LIST_ROWS_SCANNED_MAX,
)
from kvp2p.core.state.chunk_rows import shown_of
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.store.tables.layout import NEVER

_VERSION = b"\x01"
_CHECKSUM_BYTES = 8
_KEY_AT = 1 + ID_BYTES
CURSOR_CHARS_MAX: Final = (4 * (_KEY_AT + KEY_BYTES_MAX + _CHECKSUM_BYTES) + 2) // 3
_DAMAGED: Final = "the cursor is damaged; pass the cursor of the previous page unchanged"


class ListedKey(NamedTuple):
    """A key in a list. `metadata` is compact JSON; `expires_at` is unix seconds, 0 for never."""

    key: bytes
    metadata: bytes | None
    expires_at: int
    version: Version

    @property
    def name(self) -> str:
        """The key as text. Invalid UTF-8 becomes surrogates, which `Replica` converts back to the
        same bytes.
        """
        return self.key.decode("utf-8", "surrogateescape")


@dataclass(frozen=True, slots=True)
class Page:
    """A page of a list. `keys` are in byte order. `cursor` is for the next page, and None on the
    last page. Only a list with a delimiter has `prefixes`.
    """

    keys: tuple[ListedKey, ...]
    list_complete: bool
    cursor: str | None
    prefixes: tuple[bytes, ...] = ()


def is_hidden(row: bytes, now: Callable[[], float]) -> bool:
    """Return whether a row is a tombstone or has expired. Calls `now` only for rows that expire."""
    if is_tombstone(row):
        return True
    expires = row[ROW_EXPIRY]
    return expires != NEVER and int.from_bytes(expires, "big") <= now()


def metadata_of(row: bytes) -> bytes | None:
    """Return the client's JSON in the metadata of a row."""
    if not row[ROW_FLAGS] & FLAG_METADATA:
        return None
    return bytes(row[ROW_HEAD_BYTES : row_value_at(row)]).partition(b"\n")[0] or None


def is_missing_namespace(error: RequestError) -> bool:
    """Return whether an error says that this node has no namespace with the name."""
    return error.code in ("namespace_not_found", "namespace_not_held")


def require_namespace(transaction: ReadTransaction, namespace: NamespaceId) -> None:
    """Raise RequestError if a namespace cannot be read any more, although it was found."""
    row = transaction.row(SYSTEM_NAMESPACE, namespace_key(namespace))
    if not shows_namespace(row):
        raise missing_namespace(namespace.hex(), is_edge=transaction.enrolment is not None)
    if namespace in transaction.edge_progress.loading:
        raise still_loading(namespace.hex())
    _require_supported_row(namespace, bytes(row))


@lru_cache(ACCESS_CACHED_MAX)
def _require_supported_row(namespace: NamespaceId, row: bytes) -> None:
    if record := decode_value(row_body(row), StoredNamespace, namespace):
        require_supported(record, f"the namespace {record.title[:80]!r}")


def missing_namespace(name: str, *, is_edge: bool) -> RequestError:
    """Return the error for an unknown namespace. An edge cannot know whether it exists."""
    if is_edge:
        message = f"this edge does not hold the namespace {name[:80]!r}; ask a member"
        return RequestError("namespace_not_held", message)
    return RequestError("namespace_not_found", f"there is no namespace {name[:80]!r}")


def write_only_namespaces(transaction: ReadTransaction) -> list[StoredNamespace]:
    """Return the namespaces that an edge may write, but does not hold."""
    rows = system_rows_under(transaction, WRITE_ONLY_PREFIX)
    return [namespace for key, row in rows if (namespace := decode_write_only(key, row))]


def not_readable(name: str) -> RequestError:
    """Return the error for a read of a write-only namespace."""
    message = f"the namespace {name[:80]!r} is write-only for the site of this edge; ask a member"
    return RequestError("namespace_not_held", message)


def still_loading(name: str) -> RequestError:
    """Return the error for a namespace of which a node has only some rows."""
    message = f"this node has not received all keys of the namespace {name[:80]!r} yet; retry"
    return RequestError("not_ready", message)


def page_of(
    transaction: ReadTransaction,
    namespace: NamespaceId,
    prefix: bytes,
    limit: int,
    cursor: str | None,
    now: Callable[[], float],
    delimiter: bytes = b"",
    row_bytes_max: int | None = None,
) -> Page:
    """Return the next page: up to `limit` keys with the prefix, after the cursor.

    If a key has the `delimiter` after the prefix, its start up to there is listed once, in place of
    all keys with this start. `now` returns the current time in unix seconds, by which rows expire.
    The page also ends when the rows of its keys have `row_bytes_max`.
    The transaction may return memoryviews instead of bytes. Raises RequestError
    `namespace_not_found` or `bad_cursor`.
    """
    after = None if cursor is None else decode_cursor(namespace, cursor)
    if after is not None and after < prefix:
        after = None  # the cursor is before all keys with this prefix
    require_namespace(transaction, namespace)  # rows outlive a delete until the Purge [I7]
    keys: list[ListedKey] = []
    prefixes: list[bytes] = []

    def page(last: bytes | None) -> Page:
        next_cursor = None if last is None else encode_cursor(namespace, last)
        return Page(tuple(keys), last is None, next_cursor, tuple(prefixes))

    last_read = last_listed = b""
    rows_left = LIST_ROWS_SCANNED_MAX
    while True:
        for key, row in transaction.rows(namespace, start=prefix, after=after, prefix=prefix):
            if not rows_left:
                return page(last_read)
            rows_left -= 1
            last_read = key
            head = bytes(row[:ROW_HEAD_BYTES])  # one copy, because slices of memoryviews are slow
            listed = (
                ListedKey(key, None, 0, Version(head[ROW_VERSION]))
                if head.startswith(PLAIN_HEAD)
                else _listed_key(transaction, key, head, row, now)
            )
            if listed is None:
                continue
            if not limit:
                # The cursor is the last listed key, not the last row that was read. Hidden rows
                # between that key and `key` are read again for the next page, because they may have
                # values by then.
                return page(last_listed)
            limit -= 1
            if delimiter and (at := key.find(delimiter, len(prefix))) >= 0:
                prefixes.append(key[: at + len(delimiter)])
                # Go on after the greatest key that can have this start.
                after = last_read = last_listed = prefixes[-1].ljust(KEY_BYTES_MAX, b"\xff")
                break
            keys.append(listed)
            last_listed = key
            if row_bytes_max is not None and (row_bytes_max := row_bytes_max - len(row)) <= 0:
                limit = 0
        else:
            return page(None)


def flag_rows(
    transaction: ReadTransaction,
    namespace: NamespaceId,
    prefixes: Iterable[bytes],
    now: Callable[[], float],
) -> dict[bytes, bytes]:
    """Return the rows of all flags with one of the prefixes. Raises RequestError if too many."""
    found = {}
    count = 0
    size = 0
    for prefix in prefixes:
        for key, row in transaction.rows(namespace, start=prefix, prefix=prefix):
            count = count + 1
            size = size + len(key) + len(row)
            if count > FLAGS_MAX or size > FLAGS_BYTES_MAX:
                raise RequestError(
                    "too_many_flags",
                    f"the namespace has over {FLAGS_MAX} keys or {FLAGS_BYTES_MAX} bytes, with "
                    "recently deleted keys; divide the flags among several namespaces",
                )
            if not is_hidden(row, now):
                found[key] = row
    return found


def _listed_key(
    transaction: ReadTransaction, key: bytes, head: bytes, row: bytes, now: Callable[[], float]
) -> ListedKey | None:
    """Return what a list shows of a row, or None if readers see no value."""
    if is_chunked(head) and (seen := shown_of(transaction, head)) is not head:
        row = seen or b""  # the row that readers see instead
        head = row[:ROW_HEAD_BYTES]
    if not head or is_hidden(head, now):
        return None
    metadata = metadata_of(row) if head[ROW_FLAGS] & FLAG_METADATA else None
    return ListedKey(
        key, metadata, int.from_bytes(head[ROW_EXPIRY], "big"), Version(head[ROW_VERSION])
    )


def _checksum(body: bytes) -> bytes:
    return blake2b(body, digest_size=_CHECKSUM_BYTES).digest()


def encode_cursor(namespace: NamespaceId, key: bytes) -> str:
    """Return the cursor of a list that continues after `key`, in base64url without padding:

        version of the format (1 byte) ‖ namespace (16) ‖ last key ‖ checksum (8)

    A cursor contains a key, not a position. So the list continues after this key, even if other
    keys were written or deleted since the last page [C8].

    The checksum is the blake2b-64 hash of all bytes before it. It detects damaged cursors. Clients
    can forge cursors, but get no access to other data with them.
    """
    body = _VERSION + namespace + key
    return urlsafe_b64encode(body + _checksum(body)).rstrip(b"=").decode()


def decode_cursor(namespace: NamespaceId, cursor: str) -> bytes:
    """Return the key after which the list continues.

    Raises RequestError `bad_cursor` when the text is not a cursor of this namespace, and
    `upgrade_required` for a later format. All formats begin with their version, and end with this
    checksum.
    """
    raw = b""
    if len(cursor) <= CURSOR_CHARS_MAX:
        with suppress(ValueError):
            raw = decode_base64url(cursor)
    body, checksum = raw[:-_CHECKSUM_BYTES], raw[-_CHECKSUM_BYTES:]
    key = body[_KEY_AT:]
    if body[:1] > _VERSION and checksum == _checksum(body):
        raise RequestError("upgrade_required", later_format("the cursor", body[0], _VERSION[0]))
    if body[:1] != _VERSION or checksum != _checksum(body) or not 1 <= len(key) <= KEY_BYTES_MAX:
        raise RequestError("bad_cursor", _DAMAGED)
    if body[1:_KEY_AT] != namespace:
        raise RequestError("bad_cursor", "the cursor belongs to another namespace")
    # the last character has unused bits, so a changed cursor may get this far
    if encode_cursor(namespace, key) != cursor:
        raise RequestError("bad_cursor", _DAMAGED)
    return key
