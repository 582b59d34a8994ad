"""Answers requests for a history, an earlier version, keys at a time, and deleted keys.

Decides: who learns the author of a version: only tokens that may write the key themselves.
The other members are asked only with `?authors`, because that may wait for them.
Keeps true: all pages of the keys at a time show the same state, because the cursor has its stamp.
A value from before the horizon of a token (`runtime/tokens/earlier_values.py`) is listed without
its metadata and headers. A request for the value, or for a state that has it, gets 403.
The handlers raise RequestError and StoreError.
"""

import math
import re
import time
from binascii import hexlify
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

import trio
from msgspec import to_builtins

from kvp2p.core.data.log_entry import RowKey
from kvp2p.core.data.row import is_tombstone, is_value, row_body, row_value_bytes, row_version
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.errors import RequestError, ValueArriving
from kvp2p.core.ids import (
    LAST_POSITION,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
    first_stamp_at,
    parse_version,
    stamp_wall_ms,
    version_ms,
    version_stamp,
)
from kvp2p.core.limits import (
    AUDIT_SEARCHES_MAX,
    AUTHORS_PAGE_MAX,
    HISTORY_PAGE_DEFAULT,
    LEADER_SKEW_MS_MAX,
    LIST_KEYS_MAX,
    LIST_ROWS_SCANNED_MAX,
    LIST_VALUES_BYTES_MAX,
    STUCK_MS,
)
from kvp2p.core.state.store_port import ReadTransaction
from kvp2p.http.gateway.current_view import READ, CurrentView
from kvp2p.http.gateway.native.get import NATIVE_FORMAT, RAW_FORMAT, prefix_query
from kvp2p.http.gateway.request.exchange import Exchange, Response
from kvp2p.http.gateway.request.query import flag_of, limit_of, parse_query, prefix_of
from kvp2p.http.gateway.response.responses import (
    error_response,
    json_response,
    row_members,
    value_members,
)
from kvp2p.http.gateway.response.values import ValueResponses
from kvp2p.runtime.audit.author_questions import AuthorQuestions, Authors
from kvp2p.runtime.audit.authors import find_authors
from kvp2p.runtime.tokens.earlier_values import Horizon, horizon_of
from kvp2p.runtime.tokens.fair_shares import Shares
from kvp2p.runtime.url_paths import decode_key
from kvp2p.schema.validation.json_text import ascii_json
from kvp2p.store.reads.key_history import (
    ROWS_PER_VERSION,
    KeyVersion,
    PastKey,
    deleted_keys,
    has_value,
    keys_at,
    versions_of,
)
from kvp2p.store.reads.listing import decode_cursor, encode_cursor

_PARAMETERS: Final = frozenset({b"history", b"authors", b"limit", b"cursor"})
_PAST_PARAMETERS: Final = frozenset({b"at", b"changed", b"values", b"prefix", b"limit", b"cursor"})
_DELETED_PARAMETERS: Final = frozenset({b"deleted", b"prefix", b"limit", b"cursor"})
_PAST_CURSOR: Final = re.compile(rb"([0-9a-f]{16})([\w-]+)")  # a stamp, and the cursor of a list
_BAD_CURSOR: Final = "the cursor is damaged; pass the cursor of the previous page unchanged"


class AuthoredPage(NamedTuple):
    """A page whose items still lack their authors.

    Each item is a version in hex, with its JSON members. `end` has the members after the list.
    `writable` are the versions whose authors the token may learn.
    """

    list_name: bytes
    items: list[tuple[str, bytes]]
    end: bytes
    writable: set[str]
    asked: dict[NodeId, str]  # the names of the nodes to ask for the authors


@dataclass(frozen=True, slots=True)
class HistoryHandler:
    """Answers from the current view. `audit_file` is the audit log, if it has writes of keys."""

    view: CurrentView
    values: ValueResponses
    audit_file: Path | None
    questions: AuthorQuestions
    _one_search: trio.CapacityLimiter = field(default_factory=lambda: trio.CapacityLimiter(1))
    _searches: Shares = field(default_factory=Shares)

    def check(self, exchange: Exchange) -> tuple[RowKey, bool]:
        """Return the key of a request, and whether its token may also write the key."""
        token = self.view.token(exchange.authorization)
        key = decode_key(exchange.key)
        found = self.view.token_checker.namespace(
            self.view.open(), token, exchange.namespace, READ, [key]
        )
        may_write = token.allows(Permission.WRITE, found.namespace, found.account, [key])
        return (found.namespace, key), may_write

    def _horizon(self, exchange: Exchange, namespace: NamespaceId) -> Horizon:
        token = self.view.token(exchange.authorization)
        return horizon_of(self.view.open().transaction, token, namespace, self.view.replica.now())

    async def versions(self, exchange: Exchange) -> Response:
        """Answer `?history`: a page of the versions of a key, the newest first."""
        return await self.with_authors(exchange, self._page(exchange))

    async def with_authors(self, exchange: Exchange, page: AuthoredPage) -> Response:
        """Search the audit log for the authors of a page, and return it as a response."""
        holder = self.view.holder(exchange.authorization)
        self.view.close()
        authors: Authors = {}
        unknown = b""  # ends a version without an author
        if page.writable and (page.asked or self.audit_file is not None):
            self._searches.require(holder, AUDIT_SEARCHES_MAX, "searches of the audit log")
            self._searches.add(holder)
            try:
                if page.asked:
                    authors, silent = await self.questions.ask(page.asked, page.writable)
                    unknown = b',"silent_members":' + ascii_json(silent)
                else:
                    authors = await self._search_own_file(page.writable)
            finally:
                self._searches.release(holder)
        by = dict.fromkeys(page.writable, unknown) | {
            version: b',"by":' + ascii_json(to_builtins(author))
            for version, author in authors.items()
        }
        listed = b",".join(
            b"{%b%b}" % (members, by.get(version, b"")) for version, members in page.items
        )
        body = b'{"%b":[%b],%b}' % (page.list_name, listed, page.end)
        return self.values.document(exchange, json_response(body))

    async def _search_own_file(self, versions: Iterable[str]) -> Authors:
        assert self.audit_file is not None, "the caller has checked it"
        with trio.move_on_after(STUCK_MS / 1_000), suppress(OSError):  # the disk may hang or fail
            return await trio.to_thread.run_sync(
                find_authors,
                [self.audit_file],
                versions,
                abandon_on_cancel=True,
                limiter=self._one_search,
            )
        return {}

    def _page(self, exchange: Exchange) -> AuthoredPage:
        row_key, may_write = self.check(exchange)
        query = parse_query(exchange.query, _PARAMETERS)
        flag_of(query, b"history")  # rejects an invalid value
        limit = limit_of(query, HISTORY_PAGE_DEFAULT)
        view = self.view.open()
        asked: dict[NodeId, str] = {}
        if flag_of(query, b"authors") and may_write and not view.is_edge:
            limit = min(limit, AUTHORS_PAGE_MAX)
            asked = member_names(view.transaction)
        newest = newest_of(query)
        found = versions_of(view.transaction, row_key, self.view.replica.now(), newest)
        horizon = self._horizon(exchange, row_key[0])
        members = {
            row_version(key_version.row).hex(): _members(
                key_version,
                is_withheld=horizon.withholds(view.transaction, row_key, key_version.row),
            )
            for key_version in islice(found, limit)
        }
        if not members:
            view.visible_row(*row_key)  # raises if the first value is arriving
        following = next(found, None)
        cursor = None if following is None else row_version(following.row)
        writable = set(members) if may_write else set()
        return AuthoredPage(b"versions", [*members.items()], page_end(cursor), writable, asked)

    def value(self, exchange: Exchange) -> Response | None:
        """Answer `?version=`: the value that a key had with this version."""
        row_key, _ = self.check(exchange)
        query = parse_query(exchange.query, frozenset({b"version", b"raw"}))
        version = parse_version(query[b"version"])
        value_format = RAW_FORMAT if flag_of(query, b"raw") else NATIVE_FORMAT
        if version is None:
            raise RequestError("bad_version", "version must be 40 lower-case hex digits")
        view = self.view.open()
        found = next(versions_of(view.transaction, row_key, self.view.replica.now(), version), None)
        if found is None or row_version(found.row) != version:
            pending = view.transaction.pending(version)
            if pending is not None and (pending.namespace, pending.key) == row_key:
                raise ValueArriving(row_key)
            why = "the key never had it, or the history does not reach back that far"
        elif is_tombstone(found.row):
            why = "it is a delete"
        else:
            self._horizon(exchange, row_key[0]).require(view.transaction, row_key, found.row)
            if found.has_value:
                return self.values.respond(exchange, row_key, found.row, value_format)
            why = "it has expired, or it was replaced before this node had received all of it"
        # Not raised: the version may still arrive while the read waits for its KV-Min-Version.
        return error_response("version_not_found", f"this node has no value of this version: {why}")

    def keys_at(self, exchange: Exchange) -> Response:
        """Answer `?at=`: a page of the keys as they were at a time, and as they are now."""
        namespace, query = prefix_query(self.view, exchange, _PAST_PARAMETERS)
        txn = self.view.open().transaction
        limit = limit_of(query, LIST_KEYS_MAX)
        only_changed = flag_of(query, b"changed")
        has_values = flag_of(query, b"values")
        room = LIST_VALUES_BYTES_MAX if has_values else math.inf
        now_s = self.view.replica.now()
        stamp = _stamp_of(txn, query[b"at"], int(now_s * 1_000))
        after = None
        if query.get(b"cursor"):
            stamp, after = _continued(namespace, query[b"cursor"], stamp)
        horizon = self._horizon(exchange, namespace)
        listed: list[bytes] = []
        end = b"true"
        for count, past in enumerate(
            keys_at(txn, namespace, prefix_of(query), after, stamp, now_s)
        ):
            if past.is_changed or (past.then and not only_changed):
                if past.then and stamp < horizon.stamp:
                    horizon.require(txn, (namespace, past.key), past.then)
                listed.append(_past_key(txn, namespace, past, has_values=has_values))
                room -= len(listed[-1])
            if len(listed) == limit or room <= 0 or count == LIST_ROWS_SCANNED_MAX:
                cursor = encode_cursor(namespace, past.key).encode()
                end = b'false,"cursor":"%016x%b"' % (stamp, cursor)
                break
        parts = (b",".join(listed), hexlify(txn.position), end)
        body = b'{"keys":[%b],"version":"%b","list_complete":%b}' % parts
        return self.values.document(exchange, json_response(body))

    def deleted_keys(self, exchange: Exchange) -> Response:
        """Answer `?deleted`: a page of the deleted keys whose last value can still be read."""
        namespace, query = prefix_query(self.view, exchange, _DELETED_PARAMETERS)
        view = self.view
        txn = self.view.open().transaction
        prefix = prefix_of(query)
        limit = limit_of(query, LIST_KEYS_MAX)
        flag_of(query, b"deleted")  # rejects an invalid value
        exchange.fields.require_local("a list of deleted keys")
        cursor = query.get(b"cursor", b"").decode("utf-8", "replace")
        after = decode_cursor(namespace, cursor) if cursor else None
        horizon = self._horizon(exchange, namespace)
        listed: list[bytes] = []
        rows = 0
        end = b"true"
        for key, versions in deleted_keys(txn, namespace, prefix, after, view.replica.now()):
            if versions and versions[-1].has_value:
                name = ascii_json(key.decode("utf-8", "replace"))
                then = versions[-1].row
                state = state_members(
                    then, is_withheld=horizon.withholds(txn, (namespace, key), then)
                )
                parts = (name, version_ms(row_version(versions[-2].row)), state)
                listed.append(b'{"name":%b,"deleted_ms":%d,%b}' % parts)
            rows += 1 + ROWS_PER_VERSION * len(versions)
            if len(listed) == limit or rows >= LIST_ROWS_SCANNED_MAX:
                end = b'false,"cursor":"%b"' % encode_cursor(namespace, key).encode()
                break
        body = b'{"keys":[%b],"list_complete":%b}' % (b",".join(listed), end)
        return self.values.document(exchange, json_response(body))


def newest_of(query: dict[bytes, bytes]) -> Version:
    """Return the version with which a page begins, if its list has the newest version first."""
    newest = parse_version(query[b"cursor"]) if query.get(b"cursor") else LAST_POSITION
    if newest is None:
        raise RequestError("bad_cursor", _BAD_CURSOR)
    return newest


def page_end(cursor: Version | None) -> bytes:
    """Return the JSON members that say with which version the next page begins."""
    end = b"true" if cursor is None else b'false,"cursor":"%b"' % hexlify(cursor)
    return b'"list_complete":' + end


def member_names(txn: ReadTransaction) -> dict[NodeId, str]:
    """Return the nodes that may have the author of a write in their audit files."""
    names = {member.node: member.name for member in txn.members}
    return names | {txn.identity.node: txn.identity.name}


def _stamp_of(txn: ReadTransaction, at: bytes, now_ms: int) -> Stamp:
    """Return the stamp for the parameter `at`. It is not beyond the position of the store."""
    last = version_stamp(txn.position)
    if (version := parse_version(at)) is not None:
        if version > txn.position or version_stamp(version) > last or txn.epoch.excludes(version):
            raise RequestError("version_not_found", "the log of this cluster lacks this version")
        return version_stamp(version)
    if not (at.isdigit() and len(at) < 16):
        raise RequestError("bad_query", "at must be a unix time in milliseconds, or a version")
    if int(at) > now_ms + LEADER_SKEW_MS_MAX:
        raise RequestError("bad_query", "the time is in the future, by the clock of the cluster")
    # The cluster's clock stays ahead after the clocks of its machines were corrected.
    if max(stamp_wall_ms(last), now_ms) > min(now_ms, time.time() * 1_000) + LEADER_SKEW_MS_MAX:
        raise RequestError(
            "bad_query",
            "the times of the latest writes are unknown, because the clock of a leader was ahead, "
            "or that of this node is behind; use a version instead of a time. The latest one is "
            + txn.position.hex(),
        )
    return Stamp(min(first_stamp_at(int(at) + 1) - 1, last))


def _continued(namespace: NamespaceId, cursor: bytes, stamp_max: Stamp) -> tuple[Stamp, bytes]:
    """Return the stamp of the first page, and the key after which the list continues."""
    found = _PAST_CURSOR.fullmatch(cursor)
    if found is None or int(found[1], 16) > stamp_max:
        raise RequestError("bad_cursor", _BAD_CURSOR)
    return Stamp(int(found[1], 16)), decode_cursor(namespace, found[2].decode())


def _past_key(
    txn: ReadTransaction, namespace: NamespaceId, past: PastKey, *, has_values: bool
) -> bytes:
    def described(row: bytes, *, with_value: bool) -> bytes:
        if not (with_value and is_value(row)):
            return state_members(row)
        # A generated client for Go cannot have the field `value` beside `has_value`.
        content = value_members(row_body(row)).removeprefix(b",")
        return b'%b,"content":{%b}' % (state_members(row), content)

    members = b'"name":' + ascii_json(past.key.decode("utf-8", "replace"))
    if past.then is not None:
        is_readable = ascii_json(has_value(txn, namespace, past.then))
        then = described(past.then, with_value=has_values)
        members += b',"then":{%b,"has_value":%b}' % (then, is_readable)
    if past.now is not None:
        members += b',"now":{%b}' % described(past.now, with_value=has_values and past.is_changed)
    return b"{%b}" % members


def state_members(row: bytes, *, is_withheld: bool = False) -> bytes:
    """Return the JSON members that describe a value, without its content."""
    members = _row_members(row, is_withheld=is_withheld)
    return b'"version":"%b"%b' % (hexlify(row_version(row)), members)


def _row_members(row: bytes, *, is_withheld: bool) -> bytes:
    return b',"size":%d' % row_value_bytes(row) if is_withheld else row_members(row)


def _members(key_version: KeyVersion, *, is_withheld: bool) -> bytes:
    version = row_version(key_version.row)
    members = b'"version":"%b","event":"%b","time_ms":%d,"current":%b' % (
        hexlify(version),
        b"delete" if is_tombstone(key_version.row) else b"put",
        version_ms(version),
        ascii_json(key_version.is_current),
    )
    if is_tombstone(key_version.row):
        return members
    return b'%b%b,"has_value":%b' % (
        members,
        _row_members(key_version.row, is_withheld=is_withheld),
        ascii_json(key_version.has_value and not is_withheld),
    )
