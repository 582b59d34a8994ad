"""Answers `?changes`: the latest writes to a namespace, the newest first.

Decides: the JSON of a change. A token learns the author only if it may write all listed keys of it.
Keeps true: no key outside the prefix is named. A page has no content of a value, so it cannot
reveal an expired one [I7]. It has no metadata from before the horizon of its token.
The functions raise RequestError and StoreError.
"""

from typing import Final

from kvp2p.core.data.row import row_version
from kvp2p.core.data.system_rows import Permission
from kvp2p.core.ids import NamespaceId, Version, stamp_wall_ms, version_ms
from kvp2p.core.limits import AUTHORS_PAGE_MAX, HISTORY_PAGE_DEFAULT, LIST_VALUES_BYTES_MAX
from kvp2p.http.gateway.current_view import READ, CurrentView
from kvp2p.http.gateway.native.get import prefix_query
from kvp2p.http.gateway.native.history import (
    AuthoredPage,
    member_names,
    newest_of,
    page_end,
    state_members,
)
from kvp2p.http.gateway.request.exchange import Exchange
from kvp2p.http.gateway.request.query import flag_of, limit_of, prefix_of
from kvp2p.runtime.tokens.earlier_values import Horizon, horizon_of
from kvp2p.schema.validation.json_text import ascii_json
from kvp2p.store.read_transaction import StoreReadTransaction
from kvp2p.store.reads.key_history import PastKey, has_value
from kvp2p.store.reads.listing import is_hidden
from kvp2p.store.reads.recent_changes import KeyChange, PastWrite, changes_upto

_PARAMETERS: Final = frozenset({b"changes", b"authors", b"prefix", b"limit", b"cursor"})


def changes_query(view: CurrentView, exchange: Exchange) -> tuple[NamespaceId, dict[bytes, bytes]]:
    """Return the namespace and the query of a request, if its token may read the prefix."""
    namespace, query = prefix_query(view, exchange, _PARAMETERS)
    flag_of(query, b"changes")  # rejects an invalid value
    return namespace, query


def changes_page(view: CurrentView, exchange: Exchange) -> AuthoredPage:
    """Read one page of changes."""
    namespace, query = changes_query(view, exchange)
    prefix = prefix_of(query)
    token = view.token(exchange.authorization)
    found = view.token_checker.namespace(view.open(), token, exchange.namespace, READ, [prefix])
    txn = view.open().transaction
    now_s = view.replica.now()
    horizon = horizon_of(txn, token, namespace, now_s)
    asked = member_names(txn) if flag_of(query, b"authors") else {}
    changes_left = limit_of(query, HISTORY_PAGE_DEFAULT)
    if asked:
        changes_left = min(changes_left, AUTHORS_PAGE_MAX)
    bytes_left = LIST_VALUES_BYTES_MAX
    items: list[tuple[str, bytes]] = []
    writable: set[str] = set()
    cursor: Version | None = None
    page = changes_upto(txn, namespace, newest_of(query))
    for change in page.items:
        if not isinstance(change, PastWrite):
            cursor = change
            break
        keys = [changed for changed in change.keys if changed.key.startswith(prefix)]
        if not keys:
            continue
        if changes_left == 0 or bytes_left <= 0:
            cursor = change.version
            break
        changes_left -= 1
        version = change.version.hex()
        if token.allows(Permission.WRITE, namespace, found.account, [each.key for each in keys]):
            writable.add(version)
        for changed in keys:
            members = _key_members(
                txn, namespace, changed, now_s, horizon, is_before_unknown=change.is_before_unknown
            )
            members += b',"has_other_keys":true' if len(keys) < len(change.keys) else b""
            items.append((version, members))
            bytes_left -= len(members)
    end = b'"complete_since_ms":%d,%b' % (stamp_wall_ms(page.complete_since), page_end(cursor))
    return AuthoredPage(b"keys", items, end, writable, asked)


def _key_members(
    txn: StoreReadTransaction,
    namespace: NamespaceId,
    changed: KeyChange,
    now_s: float,
    horizon: Horizon,
    *,
    is_before_unknown: bool,
) -> bytes:
    def if_live(row: bytes | None, at_s: float) -> bytes | None:
        return None if row is None or is_hidden(row, lambda: at_s) else row

    version = row_version(changed.after)
    time_ms = version_ms(version)
    before = if_live(changed.before, time_ms / 1_000)
    after = if_live(changed.after, 0)  # only a delete is hidden at that time
    name = ascii_json(changed.key.decode("utf-8", "replace"))
    members = b'"name":%b,"version":"%b","time_ms":%d' % (name, version.hex().encode(), time_ms)
    for field, row in (b"before", before), (b"after", after), (b"now", if_live(changed.now, now_s)):
        if row is not None:
            is_withheld = horizon.withholds(txn, (namespace, changed.key), row)
            is_readable = if_live(row, now_s) is not None and has_value(txn, namespace, row)
            state = state_members(row, is_withheld=is_withheld)
            state += b',"has_value":' + ascii_json(is_readable and not is_withheld)
            members += b',"%b":{%b}' % (field, state)
    if is_before_unknown:
        return members + b',"is_before_unknown":true'
    is_changed = PastKey(changed.key, before, after).is_changed
    return members if is_changed else members + b',"is_same":true'
