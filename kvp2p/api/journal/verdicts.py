"""Decides for a row of the journal whether it is written again.

Decides: last-writer-wins by the original stamp, against the stored row of the key.
Keeps true
* I11. Rows about tokens, admission, certificates, removed members and settings are never written.
  Otherwise a restored backup could bring a token into the cluster.
* A namespace is never deleted. No condition could protect the writes that arrive meanwhile.
* A put or a delete has a condition, so a value that a client writes meanwhile stays.
* A row that was merged has a newer stamp afterwards, so merging it again changes nothing.
In and out: a read transaction and a row in; a result and perhaps an operation out.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

from kvp2p.api.journal.index import JournalIndex, stamp_of
from kvp2p.core.data import system_rows
from kvp2p.core.data.entry import (
    ROW_HEAD_BYTES,
    Kind,
    decode_row,
    is_tombstone,
    row_chunks,
    row_expires_at,
    row_value_at,
    row_version,
)
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.operations import (
    Condition,
    CreateNamespace,
    Delete,
    Operation,
    Put,
    RenameNamespace,
)
from kvp2p.core.data.system_rows import Namespace
from kvp2p.core.transaction.store_port import ReadTransaction, system_rows_under
from kvp2p.core.transaction.system_state import is_namespace_deleted
from kvp2p.errors import RemoteProtocolError
from kvp2p.ids import SYSTEM_NAMESPACE, NamespaceId, version_stamp
from kvp2p.limits import NAMESPACE_TITLE_CHARS_MAX, TTL_SECONDS_MIN, WRITE_DEADLINE_MS

# The leader refuses a value that expires sooner than this after it was judged here.
_LIFE_SECONDS_MIN: Final = TTL_SECONDS_MIN + WRITE_DEADLINE_MS // 1_000


class Result(StrEnum):
    """What happens to a row of the journal. The API shows these names."""

    WINS = "wins"  # it will be written
    MERGED = "merged"  # it was written now
    PRESENT = "present"  # the cluster has this content already
    SUPERSEDED = "superseded"  # the journal has a newer row of the key
    LOST = "lost"  # the cluster has a newer write
    TOO_OLD = "too_old"  # a newer delete may have been purged
    EXPIRED = "expired"
    INCOMPLETE = "incomplete"  # chunks of the value are missing
    NOT_MERGED = "not_merged"  # only an operator may repeat this change


class Verdict(NamedTuple):
    """A result with its reason. A row that wins has the operation that writes it."""

    result: Result
    reason: str = ""
    operation: Operation | None = None


_TOO_OLD: Final = Verdict(Result.TOO_OLD, "it may have been deleted later")
_PURGED: Final = Verdict(Result.TOO_OLD, "the old epoch has probably deleted this value")


def namespace_in(namespace: NamespaceId, row: bytes | None) -> Namespace | None:
    """Return the namespace that a system row describes. None for a tombstone or an invalid row."""
    if row is None or is_tombstone(row):
        return None
    try:
        key = system_rows.namespace_key(namespace)
        return system_rows.decode_namespace(key, row[row_value_at(row) :])
    except RemoteProtocolError:
        return None


class RowJudge:
    """Judges rows of the journal against one state of the store.

    `now_s` is the leader's clock. With `includes_old`, rows that are too old to judge win.
    """

    def __init__(
        self, txn: ReadTransaction, index: JournalIndex, now_s: float, *, includes_old: bool
    ) -> None:
        self._txn = txn
        self._index = index
        self._now_s = now_s
        self._includes_old = includes_old
        self._horizon = -1 if includes_old else version_stamp(txn.gc_horizon)
        self._absent: dict[NamespaceId, Verdict] = {}

    def verdict(self, keyed_row: KeyedRow) -> Verdict:
        """Return what happens to a row. It may win before its namespace is created again."""
        namespace, key, row = keyed_row
        if self._index.is_superseded(keyed_row):
            return Verdict(Result.SUPERSEDED, "the journal has a newer write")
        if namespace != SYSTEM_NAMESPACE:
            absent = self.absent_namespace(namespace)
            if absent is not None and absent.operation is None:
                return absent
        elif (described := system_rows.namespace_of_key(key)) is not None:
            return self._namespace_verdict(described, row)
        elif not key.startswith(system_rows.ACCOUNT_PREFIX):
            return Verdict(Result.NOT_MERGED, "repeat this change by hand if you still want it")
        return self._key_verdict(keyed_row)

    def absent_namespace(self, namespace: NamespaceId) -> Verdict | None:
        """Return None if a namespace exists. Otherwise return the verdict that creates it, or the
        verdict for all its rows.
        """
        if not is_namespace_deleted(self._txn, namespace):
            return None
        if namespace not in self._absent:
            row = self._index.namespaces.get(namespace)
            own = None if row is None else self._namespace_verdict(namespace, row)
            if own is None or own.result not in (Result.WINS, Result.TOO_OLD):
                own = Verdict(Result.LOST, "its namespace was deleted")
            self._absent[namespace] = own
        return self._absent[namespace]

    def _key_verdict(self, keyed_row: KeyedRow) -> Verdict:
        namespace, key, row = keyed_row
        current = self._txn.row(namespace, key)
        is_beaten = current is not None and stamp_of(current) >= stamp_of(row)
        if current is not None and _is_purged_delete(row, current):
            described = self._index.namespaces.get(namespace)
            if described is not None and is_tombstone(described):
                return Verdict(Result.SUPERSEDED, "the journal has the delete of its namespace")
            delete = Delete(namespace, key, Condition.VERSION_IS, row_version(current))
            if not 0 < row_expires_at(current) <= self._now_s:
                return Verdict(Result.WINS, "", delete) if self._includes_old else _PURGED
        if current is not None and is_beaten and _checksum(current) == _checksum(row):
            return Verdict(Result.PRESENT)
        states = map(self._txn.chunk_state, row_chunks(row))
        if missing := sum(state is None or not state.is_stored for state in states):
            return Verdict(Result.INCOMPLETE, f"this node lacks {missing} of the value's chunks")
        if current is not None and is_beaten:
            return _lost_to(current)
        if 0 < row_expires_at(row) < self._now_s + _LIFE_SECONDS_MIN:
            return Verdict(Result.EXPIRED, "it has expired, or will within about a minute")
        if current is None and stamp_of(row) <= self._horizon:
            return Verdict(Result.PRESENT) if is_tombstone(row) else _TOO_OLD
        # A delete is written even if the key is absent. So it wins against the journals of others.
        condition, version = Condition.ABSENT, None
        if current and not is_tombstone(current) and not 0 < row_expires_at(current) <= self._now_s:
            condition, version = Condition.VERSION_IS, row_version(current)
        entry = decode_row(namespace, key, row)
        if entry.kind is Kind.TOMBSTONE:
            return Verdict(Result.WINS, "", Delete(namespace, key, condition, version))
        put = Put(namespace, key, entry.value, entry.metadata, entry.expires_at, condition, version)
        return Verdict(Result.WINS, "", put._replace(is_chunked=entry.kind is Kind.CHUNKED))

    def _namespace_verdict(self, namespace: NamespaceId, row: bytes) -> Verdict:
        current = self._txn.row(SYSTEM_NAMESPACE, system_rows.namespace_key(namespace))
        wanted, present = namespace_in(namespace, row), namespace_in(namespace, current)
        if wanted is None:
            if present is None:
                return Verdict(Result.PRESENT)
            return Verdict(
                Result.NOT_MERGED,
                "the namespace may have newer writes; delete it by hand if you still want that",
            )
        # Two namespaces with one title stay apart, because tokens name namespaces by their ids.
        suffix = f"-{namespace.hex()[:8]}"
        other_title = wanted.title[: NAMESPACE_TITLE_CHARS_MAX - len(suffix)] + suffix
        renamed = f"another namespace has its title, so it is called {other_title!r}"
        if present is not None and present.title in (wanted.title, other_title):
            return Verdict(Result.PRESENT, "" if present.title == wanted.title else renamed)
        # The id of a deleted namespace is never used again, whatever the stamps are [I7].
        if current is not None and (present is None or stamp_of(current) >= stamp_of(row)):
            return _lost_to(current)
        if current is None and stamp_of(row) <= self._horizon:
            return _TOO_OLD
        title, reason = (other_title, renamed) if self._is_taken(wanted) else (wanted.title, "")
        if present is not None:
            return Verdict(Result.WINS, reason, RenameNamespace(namespace, title))
        creation = CreateNamespace(namespace, wanted.account, title, wanted.jurisdiction)
        return Verdict(Result.WINS, reason, creation)

    def _is_taken(self, wanted: Namespace) -> bool:
        for key, row in system_rows_under(self._txn, system_rows.NAMESPACE_PREFIX):
            namespace = system_rows.namespace_of_key(key)
            other = None if namespace is None else namespace_in(namespace, row)
            if other and (other.account, other.title) == (wanted.account, wanted.title):
                return True
        return False


def _is_purged_delete(row: bytes, current: bytes) -> bool:
    """Return whether a row stands for a delete of `current` whose own tombstone was purged."""
    is_same_version = row_version(row) == row_version(current)
    return is_same_version and is_tombstone(row) and not is_tombstone(current)


def _checksum(row: bytes) -> bytes:
    """Return the checksum of a row. It covers everything but the version."""
    return row[32:ROW_HEAD_BYTES]


def _lost_to(current: bytes) -> Verdict:
    verb = "deleted" if is_tombstone(current) else "replaced"
    return Verdict(Result.LOST, f"{verb} by {row_version(current).hex()}")
